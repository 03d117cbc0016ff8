//! Derives from a backup how to create the namespaces that the target cluster lacks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::bail;
use dynamomini_client::Client;
use dynamomini_common::escape::join;
use dynamomini_common::limits::REPLICAS_DEFAULT;
use dynamomini_model::types::{Consistency, Namespace, NamespacePolicy, RateLimit, Site};
use dynamomini_placement::catalog::NamespaceSettings;
use dynamomini_placement::site_copies::SiteCopies;
use dynamomini_placement::view::ClusterView;

use crate::BackupMetadata;

/// The steps that create a namespace of a backup.
pub struct NewNamespace {
    pub name: Namespace,
    /// The number of copies in each site to begin with. `None` takes the copies of the default namespace.
    pub n: Option<u8>,
    pub settings: NamespaceSettings,
    /// The numbers of copies to set afterwards, in order, each for one site or for all sites.
    pub copies: Vec<(Option<Site>, u8)>,
}

/// Returns the namespaces of the backup that the cluster lacks.
pub fn missing(view: &ClusterView, metadata: &BackupMetadata) -> anyhow::Result<Vec<NewNamespace>> {
    let names = metadata.namespaces.iter().filter(|name| view.policy(name).is_none());
    names.map(|name| NewNamespace::new(view, metadata, name)).collect()
}

/// Checks that the cluster has all namespaces of a backup. If not, the error lists the commands that create them.
pub(super) async fn require_all(client: &Client, metadata: &BackupMetadata) -> anyhow::Result<()> {
    let view = client.view();
    let missing = missing(&view, metadata)?;
    if missing.is_empty() {
        return Ok(());
    }

    // A new namespace inherits the settings of the default namespace, so a command needs flags only for the settings
    // that differ from those. If the nodes do not report them, the commands have all flags.
    let namespaces = client.namespaces().await.map(|report| report.namespaces).unwrap_or_default();
    let default = namespaces.iter().find(|info| info.name == Namespace::default());
    let inherited = default.map(|info| flags(&settings(&info.policy, Some(info.rate_limit)))).unwrap_or_default();
    let commands: String = missing.iter().map(|new| new.commands(&inherited)).collect();
    let names = join(missing.iter().map(|new| &new.name));
    bail!("the cluster has no namespace {names}; pass --create-namespaces, or run:{commands}")
}

impl NewNamespace {
    fn new(view: &ClusterView, metadata: &BackupMetadata, name: &Namespace) -> anyhow::Result<Self> {
        let mut new = Self { name: name.clone(), n: None, settings: NamespaceSettings::default(), copies: Vec::new() };
        let Some(policy) = metadata.settings.get(name) else { return Ok(new) };
        let sites = view.layout().last_placement().sites();
        let at_most =
            |nodes: usize| u8::try_from(nodes).map_or(policy.n, |nodes| policy.n.min(nodes.max(REPLICAS_DEFAULT)));

        let saved = match metadata.site_copies.get(name) {
            Some(overrides) => SiteCopies { default: policy.n, overrides: overrides.clone() },
            // This backup has only the total of all sites, which is too high for one site if there were several.
            None => SiteCopies::uniform(at_most(sites.values().copied().max().unwrap_or(1))),
        };
        if !sites.iter().any(|(site, nodes)| *nodes > 0 && saved.of(site) > 0) {
            bail!(
                "namespace {name} had no copies in the sites of this cluster ({}); to restore it here anyway, first \
                 run `dynamomini namespace create {name}`",
                join(sites.keys())
            );
        }

        let default = view.info().namespaces.iter().find(|(name, _)| *name == Namespace::default());
        let inherited = default.map(|(name, policy)| view.layout().last_placement().site_copies(name, policy.n));
        if inherited.as_ref() != Some(&saved) && !has_inherited_few_copies(metadata, name) {
            // Above the default, a namespace cannot be created with more copies than there are nodes, but its copies
            // can be raised.
            let n = at_most(sites.values().sum()).min(saved.default);
            new.n = Some(n);
            new.copies.extend((n < saved.default).then_some((None, saved.default)));
            // Some site must hold a copy after every step, so the sites without copies come last.
            let mut overrides: Vec<_> = saved.overrides.iter().filter(|(_, n)| **n != saved.default).collect();
            overrides.sort_by_key(|(_, n)| Reverse(**n));
            new.copies.extend(overrides.into_iter().map(|(site, n)| (Some(site.clone()), *n)));
        }
        let policy = with_copies(policy, new.n.unwrap_or(saved.default));
        let quota = metadata.quotas.get(name).copied().unwrap_or_default();
        new.settings = settings(&policy, metadata.rate_limits.get(name).copied());
        new.settings.max_keys = quota.max_keys;
        new.settings.max_bytes = quota.max_bytes;
        new.settings.eviction = quota.is_cache().then_some(quota.eviction);
        new.settings.groups = Some(metadata.has_groups(name));
        new.settings.atomic =
            Some(metadata.atomic.contains(name)).filter(|atomic| *atomic || view.is_atomic(&Namespace::default()));
        Ok(new)
    }

    /// Formats the steps as commands, each preceded by a line break. The `inherited` flags are left out.
    fn commands(&self, inherited: &[String]) -> String {
        let name = &self.name;
        let n = self.n.map(|n| format!(" -n {n}")).unwrap_or_default();
        let flags: String = flags(&self.settings).into_iter().filter(|flag| !inherited.contains(flag)).collect();
        let set_copies = |(site, n): &(Option<Site>, u8)| {
            let site = site.as_ref().map(|site| format!(" --site {site}")).unwrap_or_default();
            format!("\n  dynamomini cluster copies {name} {n}{site} --force --yes --wait")
        };
        let changes: String = self.copies.iter().map(set_copies).collect();
        format!("\n  dynamomini namespace create {name}{n}{flags}{changes}")
    }
}

/// Checks whether a namespace had few copies only because its whole cluster had, as in a small cluster of release 0.5.0.
/// Such a namespace follows the default namespace of the target instead. Its levels must suit any number of copies.
fn has_inherited_few_copies(metadata: &BackupMetadata, name: &Namespace) -> bool {
    let (Some(policy), Some(default)) = (metadata.settings.get(name), metadata.settings.get(&Namespace::default()))
    else {
        return false;
    };
    policy.n < REPLICAS_DEFAULT
        && policy.n == default.n
        && [policy.r, policy.w] == [Consistency::Quorum; 2]
        && metadata.site_copies.get(name).is_none_or(BTreeMap::is_empty)
}

/// Returns `policy` with `n` copies. A majority count for R or W that exceeds `n` becomes `quorum` or `all`, so that it is
/// a majority again once the namespace has all its copies.
pub(super) fn with_copies(policy: &NamespacePolicy, n: u8) -> NamespacePolicy {
    let majority = policy.n / 2 + 1;
    let convert = |level: Consistency| match level {
        Consistency::Count(count) if level.within(n) != level && count == majority => Consistency::Quorum,
        Consistency::Count(count) if level.within(n) != level && count > majority => Consistency::All,
        level => level.within(n),
    };
    NamespacePolicy { n, r: convert(policy.r), w: convert(policy.w), ..policy.clone() }
}

/// Returns the settings that reproduce a policy and a rate limit. Without a rate limit, the limit is inherited.
fn settings(policy: &NamespacePolicy, rate_limit: Option<RateLimit>) -> NamespaceSettings {
    let mut settings = NamespaceSettings::default();
    settings.r = Some(policy.r);
    settings.w = Some(policy.w);
    settings.conflict = Some(policy.conflict);
    settings.ttl = Some(policy.ttl.unwrap_or(NamespaceSettings::NO_TTL));
    settings.sloppy = Some(policy.sloppy);
    settings.requests_per_second = rate_limit.map(|limit| limit.requests.unwrap_or(NamespaceSettings::UNLIMITED));
    settings.bytes_per_second = rate_limit.map(|limit| limit.bytes.unwrap_or(NamespaceSettings::UNLIMITED));
    settings
}

/// Formats settings as flags of `namespace create`, each preceded by a space.
fn flags(settings: &NamespaceSettings) -> Vec<String> {
    let ttl = |ttl| match ttl {
        NamespaceSettings::NO_TTL => "never".to_owned(),
        // Without spaces, the duration needs no quotes in a shell.
        ttl => humantime::format_duration(ttl).to_string().replace(' ', ""),
    };
    let rate = |rate: u64| if rate == NamespaceSettings::UNLIMITED { "unlimited".to_owned() } else { rate.to_string() };
    let flags = [
        settings.r.map(|r| format!(" -r {r}")),
        settings.w.map(|w| format!(" -w {w}")),
        settings.conflict.map(|conflict| format!(" --conflict {conflict}")),
        settings.ttl.map(|duration| format!(" --ttl {}", ttl(duration))),
        settings.sloppy.map(|sloppy| format!(" --sloppy {sloppy}")),
        settings.requests_per_second.map(|requests| format!(" --requests-per-second {}", rate(requests))),
        settings.bytes_per_second.map(|bytes| format!(" --bytes-per-second {}", rate(bytes))),
        settings.max_keys.map(|keys| format!(" --max-keys {keys}")),
        settings.max_bytes.map(|bytes| format!(" --max-bytes {bytes}")),
        settings.atomic.map(|atomic| format!(" --atomic {atomic}")),
        settings.groups.map(|groups| format!(" --groups {groups}")),
        settings.eviction.map(|policy| format!(" --eviction {policy}")),
    ];
    flags.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_copies_keep_majorities() {
        let (r, w) = (Consistency::Count(2), Consistency::Count(3));
        let policy = NamespacePolicy { n: 3, r, w, ..NamespacePolicy::default() };
        let single = with_copies(&policy, 1);
        assert_eq!((single.r, single.w), (Consistency::Quorum, Consistency::All));
        assert_eq!(with_copies(&policy, 3), policy);
    }
}
