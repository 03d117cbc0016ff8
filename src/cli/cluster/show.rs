//! `dynamomini cluster show`: each member's ownership state and any change in progress.

use dynamomini_model::types::NodeName;
use dynamomini_placement::layout::{Change, Role, Stage};
use serde_json::{Value, json};

use crate::Context;
use crate::cluster::wait::{LayoutSurvey, survey_layout};
use crate::connect::Connect;
use crate::table::{row, table};

/// Queries all members and prints the layout.
pub(super) fn run(context: &Context, connect: Connect) -> anyhow::Result<()> {
    connect.run(context, async |client, _| {
        let survey = survey_layout(client).await?;
        context.output.print(&object(&survey), |_| text(&survey))
    })
}

/// Returns a member's ownership state.
fn ownership_state(survey: &LayoutSurvey, name: &NodeName) -> &'static str {
    let layout = &survey.layout;
    let after = layout.next.as_ref().map(|next| next.placement.has(name));
    match (layout.current.has(name), after) {
        (true, Some(false)) if layout.dead().any(|dead| dead == name) => "removed",
        (true, Some(false)) => "leaving",
        (true, _) => "active",
        (false, _) => "joining",
    }
}

fn members(survey: &LayoutSurvey) -> Vec<(&NodeName, &Role)> {
    survey.layout.members().into_iter().collect()
}

fn text(survey: &LayoutSurvey) -> String {
    let mut rows = vec![row(["NODE", "CHANGE", "ZONE", "WEIGHT", "QUIC", "REPLACES", "USES", "ENFORCES", "HAS DATA"])];
    let mut problems = String::new();
    for (name, role) in members(survey) {
        let response = survey.responses.iter().find(|(node, _)| node == name).map(|(_, status)| status);
        let report = match response {
            Some(Ok(status)) => [status.report.adopted, status.report.confirmed, status.report.copied]
                .map(|version| version.to_string()),
            Some(Err(error)) => {
                problems.push_str(&format!("{name}: {error}\n"));
                ["-", "-", "-"].map(str::to_owned)
            }
            None => ["-", "-", "-"].map(str::to_owned),
        };
        let [adopted, confirmed, copied] = &report;
        let replaces = if role.seat == *name { "-" } else { role.seat.as_str() };
        let weight = role.weight.to_string();
        rows.push(row([
            name.as_str(),
            Some(ownership_state(survey, name)).filter(|state| *state != "active").unwrap_or("-"),
            role.zone.as_str(),
            &weight,
            &role.quic,
            replaces,
            adopted,
            confirmed,
            copied,
        ]));
    }
    if survey.layout.next.is_none() {
        // Drop the USES, ENFORCES and HAS DATA columns, which matter only during an ownership change. Also drop
        // REPLACES if no member has replaced another.
        let has_replacement = members(survey).iter().any(|(name, role)| role.seat != **name);
        rows.iter_mut().for_each(|row| row.truncate(5 + usize::from(has_replacement)));
    }
    let mut text = format!("layout version {}\n\n{}", survey.layout.version, table(&rows));
    match &survey.layout.next {
        None => text.push_str("\nno ownership change in progress\n"),
        Some(next) => {
            text.push_str(&format!(
                "\nownership change layout-{} in progress ({}):\n",
                next.since,
                next.stage.describe()
            ));
            let changes = survey.layout.differences();
            changes.iter().for_each(|change| text.push_str(&format!("  {}\n", change.describe())));
            survey.obstacles.iter().for_each(|obstacle| text.push_str(&format!("waiting: {obstacle}\n")));
        }
    }
    let gap = if problems.is_empty() { "" } else { "\n" };
    format!("{text}{gap}{problems}")
}

fn object(survey: &LayoutSurvey) -> Value {
    let layout = &survey.layout;
    let member = |(name, role): (&NodeName, &Role)| {
        let response =
            survey.responses.iter().find(|(node, _)| node == name).and_then(|(_, report)| report.as_ref().ok());
        json!({
            "id": name.as_str(), "part": ownership_state(survey, name), "zone": role.zone.as_str(), "weight": role.weight,
            "placed_as": role.seat.as_str(), "quic": role.quic,
            "adopted": response.map(|status| status.report.adopted),
            "confirmed": response.map(|status| status.report.confirmed),
            "copied": response.map(|status| status.report.copied),
        })
    };
    json!({
        "version": layout.version,
        "task": layout.next.as_ref().map(|next| format!("layout-{}", next.since)),
        "stage": layout.stage().map_or("settled", Stage::as_str),
        "changes": layout.differences().iter().map(Change::describe).collect::<Vec<_>>(),
        "waits_for": survey.obstacles,
        "confirmed": survey.confirmed,
        "members": members(survey).into_iter().map(member).collect::<Vec<_>>(),
    })
}
