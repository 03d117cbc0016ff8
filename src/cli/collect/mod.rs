//! Queries all members, and builds the [`Examination`] that `doctor`, `status` and `top` show.

mod probe;

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::Duration;

use dynamomini_client::{Client, ClientError, Unreachable};
use dynamomini_common::env::Env;
use dynamomini_doctor::{Examination, Kind, QueryResult};
use dynamomini_node::query_report;
use dynamomini_placement::view::ClusterView;
use dynamomini_wire::error::ServeError;
use dynamomini_wire::examine::{NodeReport, ReportScope};
use dynamomini_wire::gossip::MemberStatus;
use dynamomini_wire::rpc::MemberInfo;
use futures_util::TryFutureExt;
use futures_util::future::join_all;

/// The timeout for probing the admin listener of an unresponsive node. It applies separately to connecting and to
/// waiting for the response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout for the commands that refresh their output.
const QUICK_PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// A member with its report of the scope `Status`, or with the error from requesting it.
pub(crate) type StatusResponse = (MemberInfo, Result<NodeReport, String>);

/// Examines the cluster through the members' health reports, which only an administrator may request.
pub(crate) async fn examine(env: &Env, client: &Client, timeout: Duration) -> Result<Examination, ClientError> {
    let forbidden = OnceCell::new();
    let note_forbidden = |error: &ClientError| {
        if let ClientError::Rejected(rejection @ ServeError::Forbidden(_)) = error {
            forbidden.get_or_init(|| rejection.clone());
        }
    };
    let (view, mut reports) = query_members(client, timeout, async |member| {
        let request = client.report(&member.name, ReportScope::Health).inspect_err(note_forbidden);
        query_report(env, member.name.clone(), within(timeout, request)).await
    })
    .await;
    // A lack of permission says nothing about the health of the nodes, so it fails the whole command.
    if let Some(rejection) = forbidden.into_inner() {
        return Err(ClientError::Rejected(rejection));
    }
    if reports.iter().any(|query| query.report.is_err()) {
        probe_processes(&gossip_members(client, timeout).await, &mut reports, PROBE_TIMEOUT).await;
    }
    Ok(Examination::new(&view, reports))
}

/// Like [`examine`], for the responses of [`statuses`]. Any client may do this, and it finds fewer kinds of problems.
pub(crate) async fn examine_statuses(
    client: &Client,
    timeout: Duration,
    view: &ClusterView,
    responses: &[StatusResponse],
) -> Examination {
    // These reports have no clock readings.
    let query = |(member, report): &StatusResponse| QueryResult {
        node: member.name.clone(),
        report: report.clone(),
        at_ms: 0,
        uncertainty_ms: 0,
        process: None,
    };
    let mut reports: Vec<QueryResult> = responses.iter().map(query).collect();
    if reports.iter().any(|query| query.report.is_err()) {
        probe_processes(&gossip_members(client, timeout).await, &mut reports, QUICK_PROBE_TIMEOUT).await;
    }
    let mut examination = Examination::new(view, reports);
    // This finding is about the design of the cluster, and not about its current state.
    examination.diagnosis.findings.retain(|finding| finding.kind != Kind::SiteHoldsMajority);
    examination
}

/// Requests the status of all members. Returns the responses with the view that lists those members.
pub(crate) async fn statuses(client: &Client, timeout: Duration) -> (Arc<ClusterView>, Vec<StatusResponse>) {
    let query = async |member: &MemberInfo| {
        (member.clone(), within(timeout, client.report(&member.name, ReportScope::Status)).await)
    };
    query_members(client, timeout, query).await
}

/// Discovers new members, and then queries all members in parallel.
async fn query_members<T>(
    client: &Client,
    timeout: Duration,
    query: impl AsyncFn(&MemberInfo) -> T,
) -> (Arc<ClusterView>, Vec<T>) {
    if let Err(error) = within(timeout, client.refresh()).await {
        tracing::debug!(error, "failed to refresh the cluster view; will query the last known members");
    }
    let view = client.view();
    let responses = join_all(view.info().members.iter().map(|member| query(member))).await;
    (view, responses)
}

/// Awaits a response for up to `timeout`, and describes a failure.
async fn within<T>(timeout: Duration, response: impl Future<Output = Result<T, ClientError>>) -> Result<T, String> {
    match tokio::time::timeout(timeout, response).await {
        Ok(Ok(response)) => Ok(response),
        // Use only the cause, because the full error message would repeat the node's name.
        Ok(Err(ClientError::Unreachable(Unreachable { mut tried, .. }))) if tried.len() == 1 => Err(tried.remove(0).1),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {} ms", timeout.as_millis())),
    }
}

/// Returns the members as one node sees them in gossip. The list is empty if no node responds.
async fn gossip_members(client: &Client, timeout: Duration) -> Vec<MemberStatus> {
    let report = within(timeout, client.members()).await;
    let report = report.inspect_err(|error| tracing::debug!(error, "failed to list the members"));
    report.map(|report| report.members).unwrap_or_default()
}

/// For each node that sent no report, checks whether its process has exited, is frozen or is running. Nodes that do not
/// advertise the address of their admin listener are skipped.
async fn probe_processes(members: &[MemberStatus], reports: &mut [QueryResult], timeout: Duration) {
    let probes = reports.iter_mut().filter(|query| query.report.is_err()).map(async |query| {
        let member = members.iter().find(|member| member.name == query.node);
        if let Some(address) = member.and_then(|member| member.admin.as_deref()) {
            query.process = probe::process_state(address, timeout).await;
        }
    });
    join_all(probes).await;
}
