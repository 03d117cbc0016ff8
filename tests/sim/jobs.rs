//! Background jobs that keep failing are visible to operators.

use std::time::Duration;

use dynamomini_wire::examine::ReportScope;
use tokio::time::sleep;

use crate::cluster::{Setup, node};
use crate::fixtures::ordinary::{start, three_nodes};
use crate::resp_client::Reply;
use crate::world::simulate;

/// After a restart, a node needs every other owner to recover the consensus promises that it has forgotten.
#[test]
fn failing_job_is_reported_until_it_succeeds() {
    simulate(1, 0.0, |simulation| async move {
        let mut cluster = start(simulation, Setup { survives_crash: true, ..three_nodes() }).await;
        assert_eq!(cluster.listeners.connection(1).call("INCR key").await, Reply::Integer(1));
        cluster.crash(3);
        cluster.crash(1);
        cluster.restart_node(1).await;
        let client = cluster.client(1).await;
        let failing_jobs = async || {
            let report = client.report(&node(1), ReportScope::Health).await.unwrap();
            report.details.failing_jobs.into_iter().map(|job| job.job).collect::<Vec<_>>()
        };

        sleep(Duration::from_secs(30)).await;
        assert_eq!(failing_jobs().await, [""; 0], "a short failure is not reported");
        assert!(cluster.metric_sum(1, "dynamomini_job_failures_total").await > 0.0);

        sleep(Duration::from_secs(60)).await;
        assert_eq!(failing_jobs().await, ["settle"]);
        assert_eq!(cluster.metric_sum(1, "dynamomini_job_failing").await.to_string(), "1");

        cluster.restart_node(3).await;
        sleep(Duration::from_secs(30)).await;
        assert_eq!(failing_jobs().await, [""; 0]);
    });
}
