//! The Redis users in the catalog.

use dynamomini::client::Client;
use dynamomini_placement::catalog::CatalogChange;
use dynamomini_placement::catalog::password::{PasswordDigest, PasswordHash};
use dynamomini_placement::catalog::users::{User, UserChange};
use dynamomini_resp::{Settings, Users};

use crate::cluster::Cluster;
use crate::fixtures::library::{client_with_grant, eventually, on_disks, three_nodes, with_cluster};
use crate::listeners::settings;
use crate::resp_client::{Connection, Reply};

fn hash(password: &str) -> PasswordHash {
    PasswordHash::new(&PasswordDigest::of(password.as_bytes()), [1; 16])
}

fn add(name: &str, password: &str) -> UserChange {
    UserChange::Add { name: name.to_owned(), user: User::new(Some(hash(password)), vec!["*:*".to_owned()]) }
}

fn rotate(name: &str, password: &str) -> UserChange {
    UserChange::Rotate { name: name.to_owned(), password: hash(password), force: false }
}

fn retire(name: &str) -> UserChange {
    UserChange::RetirePassword { name: name.to_owned() }
}

async fn change(admin: &Client, change: UserChange) {
    assert!(admin.change_catalog(CatalogChange::User(change)).await.unwrap().changed);
}

async fn log_in(cluster: &Cluster, node: usize, credentials: &str) -> Connection {
    let mut connection = cluster.listeners.connection(node);
    assert_eq!(connection.call(&format!("AUTH {credentials}")).await, Reply::ok(), "{credentials} at n{node}");
    connection
}

async fn assert_rejected(cluster: &Cluster, node: usize, credentials: &str) {
    let reply = cluster.listeners.connection(node).call(&format!("AUTH {credentials}")).await;
    assert!(reply.is_error_with("WRONGPASS"), "{credentials} at n{node}: {reply}");
}

async fn assert_closed(connection: &mut Connection) {
    assert!(connection.receive().await.unwrap().is_error_with("NOAUTH"));
    assert!(connection.receive().await.is_err());
}

#[test]
fn changes_apply_to_open_connections() {
    with_cluster(three_nodes(), async |cluster| {
        let admin = cluster.pinned(1, 1).await;
        let mut anonymous = cluster.listeners.connection(2);
        assert_eq!(anonymous.call("SET k v").await, Reply::ok());
        change(&admin, add("app", "old")).await;
        assert_closed(&mut anonymous).await;

        let mut old = log_in(&cluster, 2, "app old").await;
        change(&admin, rotate("app", "new")).await;
        let mut new = log_in(&cluster, 3, "app new").await;
        assert_eq!(old.call("GET k").await, Reply::bulk("v"));

        change(&admin, retire("app")).await;
        assert_closed(&mut old).await;
        assert_rejected(&cluster, 2, "app old").await;

        change(&admin, UserChange::SetGrants { name: "app".to_owned(), grants: vec!["*:get".to_owned()] }).await;
        assert!(new.call("SET k w").await.is_error_with("NOPERM"));
        assert_eq!(new.call("GET k").await, Reply::bulk("v"));

        // Removing the last user does not open the listener.
        change(&admin, UserChange::Remove { name: "app".to_owned() }).await;
        assert_closed(&mut new).await;
        assert!(cluster.listeners.connection(3).call("GET k").await.is_error_with("NOAUTH"));
    });
}

#[test]
fn catalog_takes_precedence_over_the_file() {
    /// The SHA-256 of the password "a".
    const A: &str = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";

    with_cluster(three_nodes(), async |cluster| {
        let admin = cluster.client(1).await;
        let file: Users = format!("imported {A} *:*\nreplaced {A} *:*").parse().unwrap();
        let with_local_user = format!("imported {A} *:*\nreplaced {A} *:*\nlocal {A} *:*").parse().unwrap();
        cluster.configure_listener(1, Settings { users: Some(with_local_user), ..settings() });
        let mut imported = log_in(&cluster, 1, "imported a").await;

        change(&admin, add("replaced", "b")).await;
        let converted = file.to_catalog(|digest| Ok::<_, ()>(PasswordHash::new(digest, [2; 16]))).unwrap();
        change(&admin, UserChange::Import(converted)).await;
        assert_eq!(imported.call("SET k v").await, Reply::ok());
        log_in(&cluster, 2, "imported a").await;
        log_in(&cluster, 1, "replaced b").await;
        assert_rejected(&cluster, 1, "replaced a").await;
        log_in(&cluster, 1, "local a").await;
        assert_rejected(&cluster, 2, "local a").await;

        change(&admin, UserChange::Remove { name: "imported".to_owned() }).await;
        assert_closed(&mut imported).await;
        assert_rejected(&cluster, 1, "imported a").await;
    });
}

/// The founders keep the first password in their configuration. One of them misses the change, and one loses its disk.
#[test]
fn founding_password_does_not_return() {
    with_cluster(on_disks(), async |mut cluster| {
        let founder = || Settings { founding_password: Some(hash("first")), ..settings() };
        for node in 1..=3 {
            cluster.configure_listener(node, founder());
        }
        assert_eq!(log_in(&cluster, 2, "first").await.call("EVAL return(1) 1 k").await, Reply::Integer(1));

        let admin = cluster.pinned(1, 1).await;
        cluster.crash(3);
        change(&admin, rotate("default", "second")).await;
        change(&admin, retire("default")).await;
        cluster.restart_node(3).await;
        cluster.configure_listener(3, founder());
        assert_rejected(&cluster, 3, "first").await;

        cluster.crash(2);
        cluster.lose_disk(2);
        cluster.restart_node(2).await;
        cluster.configure_listener(2, founder());
        assert_rejected(&cluster, 2, "first").await;

        cluster.start_joining(4).await;
        eventually("n4 is ready", async || cluster.is_ready(4)).await;
        for node in 1..=4 {
            assert_rejected(&cluster, node, "first").await;
            log_in(&cluster, node, "second").await;
        }
    });
}

#[test]
fn only_administrators_read_and_change_users() {
    with_cluster(three_nodes(), async |cluster| {
        let admin = cluster.client(1).await;
        change(&admin, add("app", "secret")).await;
        assert!(admin.catalog().await.unwrap().users.knows("app"));

        let client = client_with_grant(&cluster, 2, "*/*/").await;
        let read = client.catalog().await.map(drop);
        let changed = client.change_catalog(CatalogChange::User(retire("app"))).await.map(drop);
        for result in [read, changed] {
            assert!(result.unwrap_err().to_string().contains("not an administrator"));
        }
    });
}
