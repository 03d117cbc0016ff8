//! Tests of catalog changes, applied to cluster views as a node would apply them.

use std::time::Duration;

use dynamomini_model::types::{Consistency, Copies, Partitions};

use super::*;
use crate::cluster_info::{ClusterInfo, MemberInfo};
use crate::layout::{Change, Stage};
use crate::view::ClusterView;

fn name(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

/// Returns a cluster of five nodes whose configuration lists the namespaces `default` and `filed`.
fn cluster() -> ClusterView {
    let member = |name: &str| MemberInfo {
        name: name.parse().unwrap(),
        quic: "h:1".to_owned(),
        zone: "z".parse().unwrap(),
        weight: 100,
    };
    let default = NamespacePolicy { sloppy: false, ..NamespacePolicy::default() };
    let info = ClusterInfo {
        cluster: "demo".parse().unwrap(),
        partitions: Partitions::new(16).unwrap(),
        members: ["a", "b", "c", "d", "e"].map(member).to_vec(),
        namespaces: vec![(name("default"), default), (name("filed"), NamespacePolicy::default().with_copies(2))],
        node: "a".parse().unwrap(),
        layout: Layout::default(),
    };
    ClusterView::new(info.with_initial_layout()).unwrap()
}

fn apply(view: &ClusterView, change: &CatalogChange) -> Result<ClusterView, CatalogError> {
    let Proposal { layout, catalog } = change.apply(view.info(), view.catalog())?;
    let catalog = catalog.unwrap();
    assert!(layout.is_sound() && catalog.is_sound());
    assert_eq!([layout.version, catalog.version], [view.version() + 1; 2]);
    Ok(view.becoming_with_catalog(view.info().with_layout(layout), catalog).unwrap())
}

fn after(changes: &[CatalogChange]) -> ClusterView {
    changes.iter().fold(cluster(), |view, change| apply(&view, change).unwrap())
}

/// Returns the view of a node that restarts with the same configuration.
fn restarted(view: &ClusterView) -> ClusterView {
    ClusterView::with_catalog(cluster().info().with_layout(view.layout().clone()), view.catalog().clone()).unwrap()
}

fn create_with(namespace: &str, n: Option<u8>, settings: NamespaceSettings) -> CatalogChange {
    CatalogChange::CreateNamespace { namespace: name(namespace), like: None, n, settings }
}

fn create(namespace: &str) -> CatalogChange {
    create_with(namespace, None, NamespaceSettings::default())
}

fn alter(namespace: &str, settings: NamespaceSettings) -> CatalogChange {
    CatalogChange::AlterNamespace { namespace: name(namespace), settings }
}

fn drop_(namespace: &str) -> CatalogChange {
    CatalogChange::DropNamespace { namespace: name(namespace), keyspace: None }
}

fn ttl(ttl: Duration) -> NamespaceSettings {
    NamespaceSettings { ttl: Some(ttl), ..NamespaceSettings::default() }
}

fn w(count: u8) -> NamespaceSettings {
    NamespaceSettings { w: Some(Consistency::Count(count)), ..NamespaceSettings::default() }
}

#[test]
fn new_namespace_copies_the_default_settings() {
    let view = after(&[create_with("orders", Some(5), w(4))]);
    let expected = NamespacePolicy { n: 5, w: Consistency::Count(4), sloppy: false, ..NamespacePolicy::default() };
    assert_eq!(view.policy(&name("orders")), Some(&expected));
    assert_eq!(view.ring(Copies::settled(5)).unwrap().replicas(), 5);
    // A client does not receive the catalog, but must still compute the same digest.
    assert_eq!(ClusterView::new(view.info().clone()).unwrap().digest(), view.digest());
    assert_eq!(restarted(&view).digest(), view.digest());
}

#[test]
fn invalid_changes_are_rejected() {
    let view = after(&[create("orders")]);
    let no_requests = NamespaceSettings { requests_per_second: Some(0), ..NamespaceSettings::default() };
    let stale = Some(Keyspace::created(&name("orders"), 7));
    for (change, expected) in [
        (create("orders"), "already exists"),
        (create("filed"), "already exists"),
        (create_with("x", Some(0), NamespaceSettings::default()), "invalid replication factor 0"),
        (create_with("x", Some(6), NamespaceSettings::default()), "exceeds the number of nodes"),
        (create_with("x", None, w(4)), "W = 4 is not possible with N = 3"),
        (alter("orders", ttl(Duration::ZERO)), "TTL of 0"),
        (alter("orders", no_requests), "rate limit of 0"),
        (alter("orders", ttl(NamespaceSettings::NO_TTL)), "nothing to change"),
        (alter("x", w(1)), "does not exist"),
        (drop_("x"), "does not exist"),
        (drop_("default"), "cannot be dropped"),
        (CatalogChange::DropNamespace { namespace: name("orders"), keyspace: stale }, "created again"),
    ] {
        let error = apply(&view, &change).unwrap_err().to_string();
        assert!(error.contains(expected), "{}: {error}", change.describe());
    }
}

#[test]
fn altered_namespace_overrides_the_file_and_keeps_its_data() {
    let hour = Duration::from_secs(3_600);
    let limited = NamespaceSettings { requests_per_second: Some(50), ..ttl(hour) };
    let view = restarted(&after(&[alter("filed", limited), alter("filed", w(2))]));
    let policy = view.policy(&name("filed")).unwrap();
    assert_eq!((policy.n, policy.w, policy.ttl), (2, Consistency::Count(2), Some(hour)));
    assert_eq!(view.keyspace(&name("filed")), Some(&Keyspace::configured(&name("filed"))));
    assert_eq!(view.catalog().rate_limit(&name("filed")).requests, Some(50));

    let unlimited = Some(NamespaceSettings::UNLIMITED);
    let cleared = NamespaceSettings { requests_per_second: unlimited, ..ttl(NamespaceSettings::NO_TTL) };
    let view = apply(&view, &alter("filed", cleared)).unwrap();
    assert_eq!((view.policy(&name("filed")).unwrap().ttl, view.catalog().rate_limits().count()), (None, 0));
}

#[test]
fn dropped_namespace_stays_dropped_although_the_file_lists_it() {
    for changes in [&[drop_("filed")][..], &[drop_("filed"), create("filed"), drop_("filed")]] {
        assert_eq!(restarted(&after(changes)).policy(&name("filed")), None);
    }
}

#[test]
fn only_the_current_incarnation_accepts_writes() {
    let view = after(&[create("a"), create("a-b"), drop_("a"), create("a"), drop_("filed"), create("file")]);
    let catalog = view.catalog();
    for accepted in ["default", "a.1000000004", "a-b.1000000002", "file.1000000006", "fil", "configured-later"] {
        assert!(catalog.accepts(accepted), "{accepted}");
    }
    for rejected in ["a", "a.1000000001", "a.4", "a.9", "filed", "filed.9", "future.9"] {
        assert!(!catalog.accepts(rejected), "{rejected}");
    }
    let dropped =
        |version| catalog.dropped_after(version).iter().map(|(_, keyspace)| keyspace.to_string()).collect::<Vec<_>>();
    assert_eq!([dropped(0), dropped(3), dropped(5)], [&["a.1000000001", "filed"][..], &["filed"], &[]]);
}

#[test]
fn change_keeps_an_ownership_change_in_its_stage() {
    let view = after(&[create("orders")]);
    let layout = Change::Copies { namespace: name("orders"), n: 5 }.apply(view.layout()).unwrap();
    let view = view.becoming(view.info().with_layout(layout)).unwrap();
    let view = apply(&apply(&view, &create("more")).unwrap(), &alter("orders", w(5))).unwrap();
    assert_eq!(view.layout().next.as_ref().map(|next| (next.stage, next.since)), Some((Stage::Spreading, 2)));
    assert_eq!(view.copies(&name("orders")), Some(Copies { now: 3, next: 5 }));
    assert_eq!(view.copies(&name("more")), Some(Copies::settled(3)));

    // Cancelling the change restores N = 3, so W is reduced from 5 to 3.
    let view = view.becoming(view.info().with_layout(Change::Cancel.apply(view.layout()).unwrap())).unwrap();
    assert_eq!(view.policy(&name("orders")).map(|policy| (policy.n, policy.w)), Some((3, Consistency::Count(3))));
}

#[test]
fn number_of_namespaces_is_limited() {
    let mut info = cluster().info().clone();
    let more = (2..limits::NAMESPACES_MAX).map(|number| (name(&format!("n{number}")), NamespacePolicy::default()));
    info.namespaces.extend(more);
    let error = create("x").apply(&info, &Catalog::default()).unwrap_err();
    assert!(matches!(&error, CatalogError::Limit(text) if text.contains("1024 namespaces")), "{error}");
}

#[test]
fn oldest_drop_is_forgotten_unless_it_was_configured() {
    let view = after(&[drop_("filed"), create("orders")]);
    let mut catalog = Catalog::clone(view.catalog());
    let old = |version| Keyspace::created(&name("old"), version);
    catalog.dropped.extend((2..=limits::DROPPED_NAMESPACES_MAX as u64).map(|version| (old(version), version)));
    let catalog = drop_("orders").apply(view.info(), &catalog).unwrap().catalog.unwrap();
    assert!(catalog.is_sound() && catalog.dropped.contains_key("filed"));
    assert!(catalog.dropped.contains_key("orders.1000000002"));
    assert_eq!([2, 3].map(|version| catalog.dropped.contains_key(&old(version))), [false, true]);
}
