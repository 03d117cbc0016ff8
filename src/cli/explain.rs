//! Output of `--explain`: the nodes that the coordinator contacted for a request, and their response times.

use serde_json::{Value, json};

use crate::cli::table::{row, table};
use crate::cli::{Context, output};
use crate::client::{ClientError, Told};
use crate::common::meter::quantity::latency;
use crate::wire::examine::{Explained, PeerCall};

/// Prints the trace to standard error, even if the request failed, and returns the request's result.
pub(crate) fn print<T>(context: &Context, traced: Told<T>) -> Result<T, ClientError> {
    let Told { outcome, explained } = traced;
    match context.output.is_json() {
        true => output::note(&object(&explained).to_string()),
        false => output::note(text(&explained).trim_end()),
    }
    outcome
}

fn text(explained: &Explained) -> String {
    let Explained { coordinator, took_us, stages, asked, .. } = explained;
    let stages = if stages.is_empty() { String::new() } else { format!(" ({stages})") };
    let head = format!("coordinated by {coordinator} in {}{stages}\n", latency(*took_us));
    if asked.is_empty() {
        return format!("{head}no other nodes were contacted\n");
    }
    let mut rows = vec![row(["NODE", "REQUEST", "SENT", "RESPONDED", ""])];
    rows.extend(asked.iter().map(|peer| {
        let responded = peer.answered_us.map_or_else(|| "pending".to_owned(), latency);
        let error = peer.error.as_deref().unwrap_or_default();
        row([peer.node.as_str(), &peer.verb, &latency(peer.asked_us), &responded, error])
    }));
    format!("{head}{}", table(&rows))
}

fn object(explained: &Explained) -> Value {
    let peer = |peer: &PeerCall| {
        json!({
            "id": peer.node.as_str(), "verb": peer.verb, "asked_us": peer.asked_us, "answered_us": peer.answered_us,
            "error": peer.error,
        })
    };
    json!({
        "coordinator": explained.coordinator.as_str(),
        "took_us": explained.took_us,
        "stages": explained.stages,
        "asked": explained.asked.iter().map(peer).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::examine::ExplainedOutcome;

    #[test]
    fn shows_pending_responses() {
        let peer = |name: &str, answered_us| PeerCall {
            node: name.parse().unwrap(),
            verb: "fetch".to_owned(),
            asked_us: 120,
            answered_us,
            error: None,
        };
        let explained = Explained {
            outcome: ExplainedOutcome::Get(Vec::new()),
            coordinator: "n1".parse().unwrap(),
            took_us: 1_340,
            stages: "get_quorum 1.2 ms".to_owned(),
            asked: vec![peer("n2", Some(1_250)), peer("n3", None)],
        };
        let text = text(&explained);
        assert!(text.starts_with("coordinated by n1 in 1.34 ms (get_quorum 1.2 ms)\n"), "{text}");
        assert!(text.contains("n2    fetch    0.12 ms  1.25 ms\n") && text.contains("pending"), "{text}");
        assert_eq!(object(&explained)["asked"][1]["answered_us"], Value::Null);
    }
}
