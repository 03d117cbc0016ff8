//! `dynamomini config`: validates and shows configuration, and lists the settings.

use clap::Subcommand;
use dynamomini_config::merge::MergedSettings;
use dynamomini_config::settings::{CLIENT, NODE};
use dynamomini_config::{ClientFlags, ConfigError, HostChecks, NodeFlags, load_client, load_node, show};
use serde_json::json;

use crate::{Context, Usage};

/// Arguments of `config`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Validate a node's configuration without starting the node. Its files, certificates, ports and data directory are
    /// checked too. Run this as the node's user.
    #[command(after_help = "Example:\n  dynamomini config check --config node.toml")]
    Check {
        /// Do not check that the ports are free. Use this when the node is running.
        #[arg(long)]
        skip_ports: bool,
        #[command(flatten)]
        flags: NodeFlags,
    },
    /// Validate a client's configuration and certificate.
    #[command(after_help = "Example:\n  dynamomini config check-client --config client.toml")]
    CheckClient {
        #[command(flatten)]
        flags: ClientFlags,
    },
    /// Show each setting of a node, its value and where the value comes from. Secrets are masked.
    #[command(after_help = "Example:\n  DYNAMOMINI_LOG_LEVEL=debug dynamomini config show --config node.toml")]
    Show {
        #[command(flatten)]
        flags: NodeFlags,
    },
    /// Show each setting of a client, its value and where the value comes from.
    #[command(after_help = "Example:\n  dynamomini config show-client")]
    ShowClient {
        #[command(flatten)]
        flags: ClientFlags,
    },
    /// List all settings with their defaults, descriptions, flags and environment variables.
    #[command(after_help = "Example:\n  dynamomini config keys --markdown")]
    Keys {
        /// Print Markdown tables.
        #[arg(long, conflicts_with = "json")]
        markdown: bool,
    },
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let now_ms = context.env.wall_ms();
        match self.command {
            Command::Check { skip_ports, flags } => {
                let checks = if skip_ports { HostChecks::WithoutPorts } else { HostChecks::All };
                let checked = load_node(&flags.inputs(), checks, now_ms);
                let mut warnings = warnings(&checked.merged);
                let config = checked.into_result()?;
                let addresses = async { Ok(dynamomini_daemon::check_ip_version(&config).await) };
                warnings.extend(context.block_on(Some(1), addresses)?);
                let errors: Vec<String> =
                    dynamomini_daemon::check(&config).iter().map(|error| format!("{error:#}")).collect();
                if !errors.is_empty() {
                    return Err(Usage(format!("the node would not start:\n  {}", errors.join("\n  "))).into());
                }
                print_ok(context, &format!("node {} of cluster {}", config.name, config.cluster), &warnings)
            }
            Command::CheckClient { flags } => {
                let checked = load_client(&flags.inputs()?, HostChecks::All, now_ms);
                let warnings = warnings(&checked.merged);
                let config = checked.into_result()?;
                print_ok(context, &format!("client of cluster {}", config.cluster), &warnings)
            }
            Command::Show { flags } => {
                print_settings(context, load_node(&flags.inputs(), HostChecks::None, now_ms).merged)
            }
            Command::ShowClient { flags } => {
                print_settings(context, load_client(&flags.inputs()?, HostChecks::None, now_ms).merged)
            }
            Command::Keys { markdown } => print_keys(context, markdown),
        }
    }
}

fn warnings(merged: &MergedSettings) -> Vec<String> {
    merged.warnings.iter().map(ToString::to_string).collect()
}

fn print_ok(context: &Context, subject: &str, warnings: &[String]) -> anyhow::Result<()> {
    context.output.print(&json!({"ok": true, "what": subject, "warnings": warnings}), |_| {
        let mut text = warnings.iter().fold(String::new(), |text, warning| format!("{text}warning: {warning}\n"));
        text.push_str(&format!("ok: {subject}\n"));
        text
    })
}

/// Prints the configuration even if it is invalid, and then fails if it is.
fn print_settings(context: &Context, merged: MergedSettings) -> anyhow::Result<()> {
    context.output.print(&show::json(&merged), |_| show::text(&merged))?;
    if merged.problems.is_empty() {
        return Ok(());
    }
    Err(ConfigError::Invalid { title: merged.settings_table.title, problems: merged.problems }.into())
}

fn print_keys(context: &Context, markdown: bool) -> anyhow::Result<()> {
    if markdown {
        let node = show::keys_markdown(&NODE);
        let client = show::keys_markdown(&CLIENT);
        return context.output.line(&format!("### Node\n\n{node}\n### Client\n\n{client}"));
    }
    context.output.print(&json!({"node": show::keys_json(&NODE), "client": show::keys_json(&CLIENT)}), |_| {
        format!("# Node\n\n{}\n# Client\n\n{}", show::keys_text(&NODE), show::keys_text(&CLIENT))
    })
}
