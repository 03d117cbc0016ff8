//! Loss of access: revoked clients and nodes, expired certificates, removed nodes, and changed Redis users.

use std::time::Duration;

use dynamomini::client::{Client, ClientError, WatchOptions};
use dynamomini_membership::seal::{EpochKeyring, KeyId};
use dynamomini_placement::catalog::revocations::{Revocation, RevocationChange};
use dynamomini_placement::catalog::{Catalog, CatalogChange};
use dynamomini_placement::layout::Change;
use dynamomini_resp::{Settings, Users};
use dynamomini_wire::blob::Blob;
use dynamomini_wire::gossip::{GossipReply, GossipRequest, Hello, KeyringCommand, MemberState, SecretBlob};
use dynamomini_wire::layout::{LayoutReply, LayoutRequest, Update, Versions};
use dynamomini_wire::rpc::{Reply, Request};
use rcgen::{KeyPair, PublicKeyData};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Setup};
use crate::listeners::COMMAND_TIMEOUT;
use crate::network::Conditions;
use crate::resp_client::{self, Connection};
use crate::steady::{self, Load};
use crate::world::{EPOCH_MS, Simulation, for_each_seed, seeds, simulate};

/// The time that nodes need to connect to each other, or to notice a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);

async fn start(simulation: Simulation, nodes: usize) -> Cluster {
    start_with(simulation, Setup { nodes, ..Setup::default() }).await
}

async fn start_with(simulation: Simulation, setup: Setup) -> Cluster {
    let setup = Setup { survives_crash: true, ..setup };
    let cluster = Cluster::start_with(simulation, Conditions::default(), setup).await;
    sleep(DETECTION_TIME).await;
    cluster
}

async fn until(description: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Revokes the key of the certificate with this role and name, by sending a request to n1. The test CA derives keys
/// from names, so issuing the certificate again yields the same key.
async fn revoke(cluster: &Cluster, admin: &Client, role: &str, name: &str) {
    let issued = cluster.authority.issue(&[&format!("dynamomini://{role}/{name}")]);
    let public_key = KeyPair::from_pem(&issued.key).unwrap().subject_public_key_info();
    let key = ring::digest::digest(&ring::digest::SHA256, &public_key).as_ref().try_into().unwrap();
    let (role, name) = (role.to_owned(), name.to_owned());
    let revocation = Revocation { role, name, expires_ms: u64::MAX, revoked_ms: 0, revoked_by: String::new() };
    let change = CatalogChange::Revocation(RevocationChange::Revoke { key, revocation });
    admin.change_catalog_on(&"n1".parse().unwrap(), change).await.unwrap();
}

async fn gossip_keys(admin: &Client) -> Vec<KeyId> {
    admin.gossip_keys(KeyringCommand::List).await.unwrap().keys.iter().map(|key| KeyId(key.id)).collect()
}

/// Performs a gossip handshake with the certificate of node `from`, and returns the keyring in the response.
async fn exchange_keys(
    cluster: &Cluster,
    from: usize,
    to: usize,
    keyring: &EpochKeyring,
) -> Result<EpochKeyring, String> {
    let hello = Hello {
        cluster: cluster.info.cluster.clone(),
        process_id: 1,
        gossip: String::new(),
        wall_ms: 0,
        keyring: SecretBlob(Blob(keyring.encode().into())),
        credentials: Vec::new(),
        want: Vec::new(),
        want_all: false,
    };
    let request = Request::Gossip(GossipRequest::Hello(Box::new(hello)));
    match cluster.request_as(&format!("node/n{from}"), to, request).await? {
        Reply::Gossip(GossipReply::Hello(reply)) => Ok(EpochKeyring::decode(&reply.keyring.0).unwrap()),
        other => Err(format!("{other:?}")),
    }
}

fn assert_rejected<T: std::fmt::Debug>(result: Result<T, ClientError>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

/// Checks that the node sends an error without waiting for a command, and then closes the connection.
async fn assert_closed(connection: &mut Connection, error: &str) {
    let reply = timeout(DETECTION_TIME, connection.receive()).await.unwrap().unwrap();
    assert!(reply.is_error() && reply.to_string().contains(error), "{reply}");
    assert!(connection.receive().await.is_err());
}

#[test]
fn revocation_under_load_with_a_node_down() {
    for_each_seed(seeds(1, 2), |seed| {
        simulate(seed, 0.0, |simulation| async move {
            // With five copies, every key keeps a majority while one node is down and another is revoked.
            let mut cluster = start_with(simulation, Setup { nodes: 5, copies: Some(5), ..Setup::default() }).await;
            let (admin, leaked, other) = (cluster.pinned(1, 1).await, cluster.client(2).await, cluster.client(3).await);
            let leaked_at_n5 = cluster.pinned(4, 5).await;
            let mut watch = leaked.watch("secret", WatchOptions::default());
            watch.begin().await.unwrap();
            let mut redis_at_n4 = cluster.listeners.connection(4);
            let old_keys = gossip_keys(&admin).await;
            cluster.crash(5);
            sleep(DETECTION_TIME).await;

            let revocations = async {
                sleep(Duration::from_secs(1)).await;
                for (role, name) in [("admin", "c2"), ("admin", "c4"), ("node", "n4")] {
                    revoke(&cluster, &admin, role, name).await;
                }
                admin.set("secret", "v").await.unwrap();
                sleep(DETECTION_TIME).await;
            };
            let load = Load { requests: 3_000, per_second: 50, keys: 50 };
            let report = steady::run_until(&other, load, "load", revocations).await;
            assert_eq!((report.errors, report.mismatches), (Vec::new(), Vec::new()));

            assert!(watch.next().await.is_err(), "the watch outlived its certificate");
            assert_closed(&mut redis_at_n4, "the certificate of this node has been revoked").await;
            assert!(!cluster.is_ready(4));
            let new_keys = gossip_keys(&admin).await;
            assert!(!new_keys.is_empty() && new_keys.iter().all(|key| !old_keys.contains(key)));
            let states = cluster.member_states(1).await;
            assert_eq!(
                [states["n2"], states["n3"], states["n4"]],
                [MemberState::Alive, MemberState::Alive, MemberState::Failed]
            );

            cluster.restart_node(5).await;
            assert!(leaked_at_n5.set("secret", "forged").await.is_err());
            assert!(cluster.request_as("admin/c2", 5, Request::View).await.unwrap_err().contains("has been revoked"));
            until("n5 is alive", async || cluster.member_states(1).await["n5"] == MemberState::Alive).await;
            assert_eq!(admin.get("secret").await.unwrap().single().unwrap(), "v");
        })
    });
}

/// Revoking n4 replaces the gossip key. Node n5 misses the revocation and stays connected to n4. When n5 then exchanges
/// keys with a member that has the new gossip key, it must not pass the new key on to n4.
#[test]
fn lagging_member_does_not_leak_the_new_gossip_key() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 5).await;
        let (admin, observer) = (cluster.pinned(1, 1).await, cluster.pinned(2, 2).await);
        let old_keys = gossip_keys(&admin).await;
        cluster.partition(&[5], &[1, 2, 3], true);
        revoke(&cluster, &admin, "node", "n4").await;
        // The gossip key must be rotated even if the node that accepted the revocation crashes.
        cluster.crash(1);
        sleep(DETECTION_TIME).await;
        let none = EpochKeyring::default();
        let old = exchange_keys(&cluster, 4, 5, &none).await.unwrap();
        let new = exchange_keys(&cluster, 3, 2, &none).await.unwrap();
        assert!(!old.ring.is_empty() && !new.ring.is_empty() && old.ring != new.ring);

        exchange_keys(&cluster, 3, 5, &new).await.unwrap();
        assert_eq!(exchange_keys(&cluster, 4, 5, &none).await.unwrap(), old, "n5 has sent a new key to n4");

        // After a restart, n5 meets the other members, and serves n4 until it learns of the revocation.
        cluster.restart_node(1).await;
        cluster.crash(5);
        cluster.partition(&[5], &[1, 2, 3], false);
        cluster.restart_node(5).await;
        while let Ok(sent) = exchange_keys(&cluster, 4, 5, &none).await {
            assert!(sent.ring.entries().all(|(key, _)| old_keys.contains(&key)), "n5 has sent a new key to n4");
        }

        let has_spread =
            async || observer.gossip_keys(KeyringCommand::List).await.is_ok_and(|report| report.agree.len() == 4);
        until("all other members have one keyring", has_spread).await;
        let keys = gossip_keys(&observer).await;
        assert!(
            !keys.is_empty() && keys.iter().all(|key| !old_keys.contains(key)),
            "n5 reintroduced a gossip key from before the revocation"
        );
    });
}

#[test]
fn newer_catalog_does_not_end_a_revocation() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        let admin = cluster.pinned(1, 1).await;
        revoke(&cluster, &admin, "admin", "c2").await;

        let mut layout = cluster.layout_of(1).layout;
        layout.version += 1;
        let version = layout.version;
        let update = Update {
            versions: Versions { layout: version, catalog: version },
            layout: Some(Box::new(layout)),
            catalog: Some(Catalog { version, ..Catalog::default() }.into()),
        };
        let reply = cluster.request_as("node/n3", 2, Request::Layout(LayoutRequest::Sync(update))).await;
        let Ok(Reply::Layout(LayoutReply::Synced { update, .. })) = reply else { panic!("{reply:?}") };
        assert_eq!(update.versions.catalog, version);
        until("n1 has the catalog", async || cluster.layout_of(1).layout.version == version).await;

        cluster.crash(2);
        cluster.restart_node(2).await;
        sleep(DETECTION_TIME).await;
        for node in 1..=3 {
            let error = cluster.request_as("admin/c2", node, Request::View).await.unwrap_err();
            assert!(error.contains("has been revoked"), "{error}");
        }
        revoke(&cluster, &admin, "admin", "c3").await;
    });
}

#[test]
fn nodes_join_and_return_after_a_node_was_revoked() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 3).await;
        revoke(&cluster, &cluster.pinned(1, 1).await, "node", "n3").await;
        until("n3 is dead", async || cluster.member_states(1).await["n3"] == MemberState::Failed).await;

        // The test CA derives a certificate's key from its URIs. Adding a second URI therefore gives n3 a new key,
        // which is not revoked.
        let issued = cluster.authority.issue(&["dynamomini://node/n3", "urn:second"]);
        cluster.node(3).renew(&cluster.load_material(&issued, "n3")).await.unwrap();
        cluster.start_joining(4).await;
        until("all nodes are alive", async || {
            let states = cluster.member_states(1).await;
            states.len() == 4 && states.values().all(|state| *state == MemberState::Alive) && cluster.is_ready(3)
        })
        .await;
        for node in [3, 4] {
            let opened = cluster.gossip_counter(node, "datagrams_opened").await;
            until("the node has the gossip key", async || {
                cluster.gossip_counter(node, "datagrams_opened").await > opened
            })
            .await;
        }
        assert_eq!(cluster.listeners.connection(3).call("SET k v").await, resp_client::Reply::ok());
    });
}

#[test]
fn clients_stop_trusting_a_revoked_node() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let (admin, client) = (cluster.pinned(1, 1).await, cluster.client(2).await);
        let n3 = "n3".parse().unwrap();
        assert!(client.key_hash_of(&n3).await.is_some());

        revoke(&cluster, &admin, "node", "n3").await;
        until("the client has disconnected from n3", async || client.key_hash_of(&n3).await.is_none()).await;
        sleep(DETECTION_TIME).await;
        assert_eq!(client.key_hash_of(&n3).await, None, "the client has connected again");
        client.watch("k", WatchOptions::default()).begin().await.unwrap();
        client.set("k", "v").await.unwrap();
    });
}

#[test]
fn expiry_closes_connections() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let expiry = Duration::from_secs(45);
        let short_lived = |uri: &str| {
            let not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(EPOCH_MS) + expiry;
            cluster.load_material(&cluster.authority.issue_with(&[uri], |params| params.not_after = not_after), uri)
        };
        let client = cluster.pinned(1, 1).await;
        client.renew(&short_lived("dynamomini://admin/c1")).unwrap();
        cluster.node(3).renew(&short_lived("dynamomini://node/n3")).await.unwrap();

        sleep(expiry - cluster.simulation.elapsed()).await;
        client.set("k", "v").await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert_rejected(client.set("k", "v").await, "expired");
        let peers = cluster.node(1).observer().status().await.peers;
        assert!(peers.iter().all(|peer| (peer.state == "up") == (peer.name.as_str() == "n2")), "{peers:?}");
    });
}

#[test]
fn node_is_shut_out_while_a_crl_lists_it() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let issue = |node: usize| cluster.authority.issue(&[&format!("dynamomini://node/n{node}")]);
        let (_, pem) = x509_parser::pem::parse_x509_pem(issue(3).chain.as_bytes()).unwrap();
        let serial = rcgen::SerialNumber::from_slice(pem.parse_x509().unwrap().raw_serial());
        let reload = async |serials: Vec<rcgen::SerialNumber>| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let list = crate::certs::revocation_list(&cluster.authority.issuer, 1, serials.into_iter());
            std::fs::write(file.path(), list.der()).unwrap();
            for node in [1, 2] {
                let material = cluster.load_material(&issue(node), "reload").with_crl_file(file.path()).unwrap();
                cluster.node(node).renew(&material).await.unwrap();
            }
        };

        reload(vec![serial]).await;
        until("n3 is dead", async || cluster.member_states(1).await["n3"] == MemberState::Failed).await;
        sleep(3 * DETECTION_TIME).await;
        assert!(cluster.member_states(2).await["n3"] == MemberState::Failed && !cluster.is_ready(3));
        assert!(cluster.gossip_counter(1, "dropped_distrusted").await > 0);

        reload(Vec::new()).await;
        until("n3 is back", async || cluster.member_states(1).await["n3"] == MemberState::Alive && cluster.is_ready(3))
            .await;
    });
}

#[test]
fn removed_node_serves_no_clients() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, 5).await;
        let name = |name: &str| name.parse().unwrap();
        let is_settled = async |cluster: &Cluster| cluster.layout_of(1).layout.next.is_none();

        let (mut at_n5, pinned) = (cluster.listeners.connection(5), cluster.pinned(1, 5).await);
        assert_eq!(at_n5.call("SET k v").await, resp_client::Reply::ok());
        cluster.change_layout(1, Change::Leave { name: name("n5") }).await.unwrap();
        until("n5 has left", async || is_settled(&cluster).await).await;
        assert_closed(&mut at_n5, "this node was removed from the cluster").await;
        assert!(pinned.set("k", "w").await.is_err());

        cluster.crash(4);
        sleep(DETECTION_TIME).await;
        cluster.change_layout(1, Change::Remove { name: name("n4") }).await.unwrap();
        until("n4 is removed", async || is_settled(&cluster).await).await;
        cluster.restart_node(4).await;
        let reply = cluster.listeners.connection(4).call("GET k").await;
        assert!(reply.is_error() && reply.to_string().contains("was removed"), "{reply}");
        assert!(!cluster.is_ready(4));

        let quic = crate::cluster::address(5).to_string();
        cluster
            .change_layout(1, Change::Join { name: name("n5"), quic, zone: "default".parse().unwrap(), weight: 100 })
            .await
            .unwrap();
        until("n5 is ready again", async || cluster.is_ready(5)).await;
        assert_eq!(cluster.listeners.connection(5).call("GET k").await, resp_client::Reply::bulk("v"));
    });
}

#[test]
fn changed_users_apply_to_open_connections() {
    /// The SHA-256 hashes of the passwords "a" and "b".
    const A: &str = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";
    const B: &str = "3e23e8160039594a33894f6564e1b1348bbd7a0088d42c4acb73eeaed59c009d";

    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, 3).await;
        let names = ["kept", "removed", "rekeyed", "narrowed"];
        let users: Users =
            (names.map(|name| format!("{name} {A} *:*\n")).concat() + "default nopass *:*").parse().unwrap();
        cluster.configure_listener(
            1,
            Settings { users: Some(users.clone()), timeout: COMMAND_TIMEOUT, ..Settings::default() },
        );
        let mut clients = names.map(|_| cluster.listeners.connection(1));
        for (client, name) in clients.iter_mut().zip(names) {
            assert_eq!(client.call(&format!("AUTH {name} a")).await, resp_client::Reply::ok());
        }
        let mut anonymous = cluster.listeners.connection(1);
        assert_eq!(anonymous.call("SET k v").await, resp_client::Reply::ok());

        users.replace(&format!("kept {A} *:*\nrekeyed {B} *:*\nnarrowed {A} *:get\nadded {B} *:*").parse().unwrap());
        let [kept, removed, rekeyed, narrowed] = &mut clients;
        for closed in [removed, rekeyed, &mut anonymous] {
            assert_closed(closed, "was removed or has a new password").await;
        }
        assert!(narrowed.call("SET k w").await.is_error_with("NOPERM"));
        assert_eq!(narrowed.call("GET k").await, resp_client::Reply::bulk("v"));
        assert_eq!(kept.call("SET k w").await, resp_client::Reply::ok());
        assert_eq!(cluster.listeners.connection(1).call("AUTH added b").await, resp_client::Reply::ok());
    });
}
