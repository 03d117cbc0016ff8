//! `redis.idle_timeout_ms`, with the exceptions that Redis makes.

use std::time::Duration;

use dynamomini_node::DisconnectReason;
use dynamomini_resp::Settings;
use tokio::time::{Instant, sleep};

use crate::fixtures::both_kinds::{Kind, connect, settings, start};
use crate::resp_client::Reply;
use crate::world::simulate;

const TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn only_idle_connections_are_closed() {
    simulate(1, 0.0, |simulation| async move {
        let cluster = start(simulation, None).await;
        cluster.configure_listener(1, Settings { idle_timeout: Some(TIMEOUT), ..settings() });
        let mut idle = connect(&cluster, Kind::Atomic).await;
        let mut active = connect(&cluster, Kind::Atomic).await;
        let mut blocked = connect(&cluster, Kind::Atomic).await;
        let mut subscriber = connect(&cluster, Kind::Atomic).await;
        blocked.send(&["BLPOP jobs 0"]).await.unwrap();
        assert!(!subscriber.call("SUBSCRIBE news").await.is_error());

        for _ in 0..4 {
            assert!(!active.call("PING").await.is_error());
            sleep(TIMEOUT * 3 / 4).await;
        }
        assert!(idle.receive().await.is_err(), "the connection closes without an error reply");
        assert_eq!(cluster.listeners.meters(1).disconnects(DisconnectReason::IdleTimeout).get(), 1);

        assert_eq!(active.pipeline(&["PUBLISH news n", "RPUSH jobs j"]).await, [Reply::Integer(1), Reply::Integer(1)]);
        assert!(subscriber.receive().await.unwrap().to_string().contains("message"));
        assert!(blocked.receive().await.unwrap().to_string().contains("jobs"));

        // The time counts from the end of the wait.
        let unblocked = Instant::now();
        assert!(blocked.receive().await.is_err());
        assert_eq!(unblocked.elapsed().as_secs_f64().round().to_string(), TIMEOUT.as_secs().to_string());
    });
}
