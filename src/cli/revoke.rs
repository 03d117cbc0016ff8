//! `dynamomini certs revoke` and `certs revocations`: revoke certificates in a running cluster, and list the
//! revocations.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use data_encoding::HEXLOWER;
use dynamomini_client::Client;
use dynamomini_model::types::NodeName;
use dynamomini_placement::catalog::revocations::{Revocation, RevocationChange};
use dynamomini_placement::catalog::{Catalog, CatalogChange};
use dynamomini_transport::certs::describe::{format_date, is_authority};
use dynamomini_transport::certs::{CertsError, store};
use dynamomini_transport::identity::{Certificate, KeyHash, key_hash};
use dynamomini_transport::pem::{describe_error, separate_blocks};
use dynamomini_transport::tls::{KeyUsage, ring_provider};
use dynamomini_transport::{Identity, TlsMaterial};
use dynamomini_wire::catalog::CatalogOutcome;
use futures_util::future::join_all;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use crate::Context;
use crate::cluster::run_with_consensus_timeout;
use crate::connect::Connect;
use crate::output::count;
use crate::table::{row, table};

/// The time for which the command waits for each member's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `certs revoke`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "After the revocation, every node rejects the certificate and closes the connections that use it. A \
node that is down learns of the revocation when it comes back, before it serves any requests. If you revoke the \
certificate of a node, the cluster also replaces the key that encrypts gossip.

The revocation cannot be undone. It covers every certificate with the same key, including renewals. The command \
requires an administrator certificate, and a majority of the nodes that own data must be reachable.

The command refuses to revoke a certificate that was issued by an unknown CA. It also refuses to revoke the \
certificate of a running node if the remaining nodes would not form a majority. --force skips both checks.

Example:
  dynamomini certs revoke certs/web.crt"
)]
pub(super) struct Revoke {
    /// The certificate to revoke, in PEM format.
    file: PathBuf,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `certs revocations`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Lists only the certificates that were revoked with `certs revoke`. Certificates can also be \
revoked by a certificate revocation list (CRL) in the tls.crl setting, but those are not listed.

A revocation applies to every certificate with the same key, and a renewed certificate keeps its key. --prune deletes \
a revocation once the revoked certificate has expired. If that certificate was renewed and the renewal is still valid, \
nodes then accept the renewal again. To prevent that, also revoke the renewed certificate before you prune. The \
revocation then lasts until the renewed certificate expires.")]
pub(super) struct List {
    /// Before listing, delete the revocations of certificates that have expired.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    connect: Connect,
}

/// The certificate that is to be revoked.
struct Target {
    certificate: Certificate,
    key: KeyHash,
    /// The certificate and any intermediate certificates.
    chain: Vec<CertificateDer<'static>>,
}

impl Target {
    fn read(path: &Path) -> Result<Self, CertsError> {
        let text = separate_blocks(&store::read(path)?);
        let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
        let give_certificate = "give the certificate of a node, a client or an administrator";
        let chain = chain.map_err(|error| {
            CertsError::file(path, format!("is not valid PEM ({})", describe_error(&error)), give_certificate)
        })?;

        let mut leaves = chain.iter().filter(|der| !is_authority(der));
        let leaf = match (leaves.next(), leaves.next()) {
            (Some(leaf), None) => leaf,
            (Some(_), Some(_)) => {
                return Err(CertsError::file(path, "contains several certificates", "revoke them one at a time"));
            }
            (None, _) if !chain.is_empty() => {
                let fix = "to stop trusting a CA, remove it from tls.ca on every node";
                return Err(CertsError::file(path, "is a CA certificate, which cannot be revoked", fix));
            }
            (None, _) if text.contains("BEGIN X509 CRL") => {
                return Err(CertsError::file(path, "is a CRL", "set tls.crl to this file on every node"));
            }
            (None, _) => return Err(CertsError::file(path, "contains no certificate", give_certificate)),
        };

        let certificate =
            Certificate::parse(leaf).map_err(|error| CertsError::file(path, error.to_string(), give_certificate))?;
        let key =
            key_hash(leaf).ok_or_else(|| CertsError::file(path, "has no readable public key", give_certificate))?;
        let chain = std::iter::once(leaf).chain(chain.iter().filter(|der| is_authority(der))).cloned().collect();
        Ok(Self { certificate, key, chain })
    }

    /// Fails if the target has the same key as the certificate with which this command runs. Unless `force` is set,
    /// also fails if the target was not issued by one of this cluster's CAs.
    fn check_against(&self, own: &TlsMaterial, now_ms: u64, force: bool) -> anyhow::Result<()> {
        if own.key_hash() == Some(self.key) {
            bail!(
                "cannot revoke the certificate that this command authenticates with; use another administrator \
                 certificate"
            );
        }
        if force {
            return Ok(());
        }

        // Verify the chain at a time within the certificate's validity period. Revoking an expired certificate must be
        // possible, because a renewed certificate may have the same key.
        let Certificate { not_before_ms, not_after_ms, identity, .. } = &self.certificate;
        let valid_ms =
            now_ms.min(u64::try_from(*not_after_ms).unwrap_or(0)).max(u64::try_from(*not_before_ms).unwrap_or(0));
        own.verify_chain_for(KeyUsage::Client, &self.chain, &ring_provider(), valid_ms).map_err(|error| {
            anyhow!("the certificate of {identity} was not issued by a CA in tls.ca ({error}); check the file and the cluster, or pass --force")
        })
    }

    fn change(&self) -> CatalogChange {
        let Certificate { identity, not_after_ms, .. } = &self.certificate;
        let revocation = Revocation {
            role: identity.role().to_owned(),
            name: identity.name().to_owned(),
            expires_ms: u64::try_from(*not_after_ms).unwrap_or(0),
            // The node that receives the request fills in the time and the author.
            revoked_ms: 0,
            revoked_by: String::new(),
        };
        CatalogChange::Revocation(RevocationChange::Revoke { key: self.key, revocation })
    }
}

/// The catalog and the public key of a member.
struct MemberReport {
    catalog: Arc<Catalog>,
    key: Option<KeyHash>,
}

/// The report of each member, or the error message if the member did not send a report.
struct Survey(BTreeMap<NodeName, Result<MemberReport, String>>);

impl Survey {
    async fn fetch(client: &Client) -> Self {
        let report = async |name: &NodeName| {
            let catalog = client.catalog_on(name).await.map_err(|error| error.to_string())?;
            Ok::<_, String>(MemberReport { catalog, key: client.key_hash_of(name).await })
        };
        let view = client.view();
        let reports = view.members().values().map(async |member| {
            let report = tokio::time::timeout(REPORT_TIMEOUT, report(&member.name)).await;
            (member.name.clone(), report.unwrap_or_else(|_| Err("no response".to_owned())))
        });
        Self(join_all(reports).await.into_iter().collect())
    }

    fn responses(&self) -> impl Iterator<Item = (&NodeName, &MemberReport)> {
        self.0.iter().filter_map(|(name, report)| Some((name, report.as_ref().ok()?)))
    }

    /// Returns the newest catalog that any member has.
    fn newest(&self) -> anyhow::Result<&Catalog> {
        let catalogs = self.responses().map(|(_, report)| &*report.catalog);
        // Two catalogs with the same version can differ, because a member keeps its unexpired revocations when it
        // adopts a catalog. Prefer the catalog with more revocations.
        catalogs.max_by_key(|catalog| (catalog.version, catalog.revocations.keys.len())).ok_or_else(|| self.failure())
    }

    fn failure(&self) -> anyhow::Error {
        let reasons: Vec<String> =
            self.0.iter().filter_map(|(name, report)| Some(format!("{name}: {}", report.as_ref().err()?))).collect();
        anyhow!("no node reported its revocations ({})", reasons.join("; "))
    }

    /// Splits the members into two groups: those known to enforce every revocation in `keys`, and the rest.
    fn enforcement(&self, keys: &BTreeMap<KeyHash, Revocation>) -> Enforcement {
        let enforces = |name: &NodeName| {
            self.0[name]
                .as_ref()
                .is_ok_and(|report| keys.keys().all(|key| report.catalog.revocations.keys.contains_key(key)))
        };
        // Leave out a member that did not respond and whose own certificate is revoked. Such a member can no longer
        // connect, so it will never confirm the revocations.
        let is_revoked = |name: &NodeName| {
            self.0[name].is_err() && keys.values().any(|revoked| revoked.is_node() && revoked.name == name.as_str())
        };
        let (enforced_by, pending) = self.0.keys().filter(|name| !is_revoked(name)).cloned().partition(enforces);
        Enforcement { enforced_by, pending }
    }
}

/// The members that enforce the revocations, and the members that have not yet confirmed that they do.
struct Enforcement {
    enforced_by: Vec<NodeName>,
    pending: Vec<NodeName>,
}

impl Enforcement {
    fn text(&self) -> String {
        let names = |names: &[NodeName]| names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
        let mut text = format!("enforced by {}\n", names(&self.enforced_by));
        if !self.pending.is_empty() {
            text.push_str(&format!(
                "not confirmed by {}; a node that is down catches up before it serves again\n",
                names(&self.pending)
            ));
        }
        text
    }
}

impl Revoke {
    pub(super) fn run(self, context: &Context, force: bool) -> anyhow::Result<()> {
        let target = Target::read(&self.file)?;
        let pinned = self.connect.node().cloned();
        run_with_consensus_timeout(context, self.connect, async |client| {
            target.check_against(&client.tls_material(), context.env.wall_ms(), force)?;
            let identity = &target.certificate.identity;
            let (outcome, revoked_member) = match identity {
                Identity::Node(name) => revoke_node(client, &target, name, pinned.as_ref(), force).await?,
                Identity::Client { .. } | Identity::Admin(_) => (client.change_catalog(target.change()).await?, None),
            };

            let view = client.view();
            let members = view
                .layout()
                .members()
                .into_keys()
                .filter(|name| Some(*name) != revoked_member && !view.layout().is_dead(name));
            let (pending, enforced_by) = members.cloned().partition(|name| outcome.lagging.contains(name));
            let enforcement = Enforcement { enforced_by, pending };
            let revocation = outcome.catalog.revocations.keys.get(&target.key);
            let revocation =
                revocation.ok_or_else(|| anyhow!("the certificate has expired, and its revocation was pruned"))?;

            let object = json!({
                "revoked": revocation_object(&target.key, revocation), "changed": outcome.changed,
                "enforced_by": enforcement.enforced_by, "pending": enforcement.pending,
            });
            context.output.print(&object, |_| {
                let mut text = match (outcome.changed, revocation.is_node()) {
                    (false, _) => format!("{identity} is already revoked\n"),
                    (true, false) => format!("revoked {identity}\n"),
                    (true, true) => format!("revoked {identity}; the other nodes replace the gossip key\n"),
                };
                text.push_str(&enforcement.text());
                text.extend(revoked_member.map(|name| {
                    format!("{name} is still a member: give it a certificate with a new key, or run `dynamomini cluster remove {name}`\n")
                }));
                text
            })
        })
    }
}

/// Revokes a certificate of the node `name`. The second element of the result is `Some(name)` if the revocation
/// disconnects a current member. It is `None` if the node is not a member, or is known to use a certificate with a
/// different key.
async fn revoke_node<'a>(
    client: &Client,
    target: &Target,
    name: &'a NodeName,
    pinned: Option<&NodeName>,
    force: bool,
) -> anyhow::Result<(CatalogOutcome, Option<&'a NodeName>)> {
    let survey = Survey::fetch(client).await;
    let key_in_use = survey.responses().find(|(member, _)| *member == name).and_then(|(_, report)| report.key);
    if key_in_use == Some(target.key) && !force {
        check_majority_remains(client, &survey, name)?;
    }

    // Prefer another node as the proposer. The node that is being revoked may be compromised, and it would be
    // disconnected halfway through the change.
    let proposer = survey.responses().map(|(member, _)| member).min_by_key(|member| *member == name);
    let proposer = pinned.or(proposer).ok_or_else(|| survey.failure())?;
    let outcome = client.change_catalog_on(proposer, target.change()).await?;
    let is_shut_out = survey.0.contains_key(name) && key_in_use.is_none_or(|key| key == target.key);
    Ok((outcome, is_shut_out.then_some(name)))
}

/// Fails if the nodes that vote on cluster changes would have no majority without `holder`. The holder is the running
/// node whose certificate is to be revoked.
fn check_majority_remains(client: &Client, survey: &Survey, holder: &NodeName) -> anyhow::Result<()> {
    let view = client.view();
    let voters: Vec<&NodeName> = view.layout().voters().collect();
    let remaining = survey.responses().filter(|(name, _)| *name != holder && voters.contains(name)).count();
    if voters.contains(&holder) && remaining <= voters.len() / 2 {
        bail!(
            "without {holder}, only {remaining} of {} nodes would be up, which is not a majority; first give {holder} a \
             certificate with a new key, or pass --force",
            voters.len()
        );
    }
    Ok(())
}

impl List {
    pub(super) fn run(self, context: &Context) -> anyhow::Result<()> {
        let Self { prune, connect } = self;
        run_with_consensus_timeout(context, connect, async |client| {
            let now_ms = context.env.wall_ms();
            let mut survey = Survey::fetch(client).await;
            let mut pruned = 0;
            if prune {
                let change = CatalogChange::Revocation(RevocationChange::Prune { now_ms });
                let outcome = client.change_catalog(change).await?;
                let remaining = &outcome.catalog.revocations.keys;
                pruned = survey.newest()?.revocations.keys.keys().filter(|key| !remaining.contains_key(*key)).count();
                survey = Survey::fetch(client).await;
            }

            let keys = &survey.newest()?.revocations.keys;
            let enforcement = survey.enforcement(keys);
            let mut revocations: Vec<_> = keys.iter().collect();
            revocations.sort_by_key(|(_, revocation)| revocation.revoked_ms);

            let objects: Vec<Value> =
                revocations.iter().map(|(key, revocation)| revocation_object(key, revocation)).collect();
            let object = json!({
                "revocations": objects, "pruned": pruned, "enforced_by": enforcement.enforced_by, "pending": enforcement.pending,
            });
            context.output.print(&object, |_| {
                let mut text = if prune {
                    format!("pruned {}\n", count(pruned as u64, "expired revocation"))
                } else {
                    String::new()
                };
                if revocations.is_empty() {
                    return text + "no certificate is revoked\n";
                }
                text.push_str(&revocation_table(&revocations, now_ms));
                text + "\n" + &enforcement.text()
            })
        })
    }
}

fn revocation_table(revocations: &[(&KeyHash, &Revocation)], now_ms: u64) -> String {
    let date = |ms: u64| format_date(i64::try_from(ms / 1_000).unwrap_or(i64::MAX));
    let mut rows = vec![row(["ROLE", "NAME", "PUBLIC KEY", "REVOKED", "BY", "EXPIRES"])];
    for (key, revocation) in revocations {
        let Revocation { role, name, expires_ms, revoked_ms, revoked_by } = revocation;
        let expires = if revocation.has_expired(now_ms) { "expired".to_owned() } else { date(*expires_ms) };
        rows.push(row([role, name, &HEXLOWER.encode(&key[..8]), &date(*revoked_ms), revoked_by, &expires]));
    }
    table(&rows)
}

fn revocation_object(key: &KeyHash, revocation: &Revocation) -> Value {
    let Revocation { role, name, expires_ms, revoked_ms, revoked_by } = revocation;
    json!({
        "role": role, "name": name, "public_key": HEXLOWER.encode(key), "expires_ms": expires_ms, "revoked_ms": revoked_ms,
        "revoked_by": revoked_by,
    })
}
