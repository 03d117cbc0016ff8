//! The output of `init`: the files that it has written, and the commands that start the nodes and connect to them.

use std::fmt;
use std::path::Path;

use dynamomini_common::limits::REPLICAS_DEFAULT;
use dynamomini_placement::catalog::users::DEFAULT_USER;
use dynamomini_transport::certs::authority::{CA_CERT, CA_KEY};
use serde::Serialize;

use crate::init::directory::PASSWORD;
use crate::init::node_config::USERS;
use crate::init::plan::{NewNode, Plan, Storage};
use crate::program::shell_quote;
use crate::provision::CLIENT_CONFIG;
use crate::{output, program};

/// The result of a run. The field names appear in the JSON output, and must not change.
#[derive(Debug, Serialize)]
pub(super) struct Summary {
    cluster: String,
    /// Whether the cluster is new.
    created: bool,
    dir: String,
    client_config: String,
    storage: Storage,
    redis_port: u16,
    redis_user: &'static str,
    redis_password_file: String,
    nodes: Vec<NodeSummary>,
    /// The commands that complete a replacement, and those that check the running cluster.
    connect: Vec<String>,
    notes: Vec<String>,
}

#[derive(Debug, Serialize)]
struct NodeSummary {
    id: String,
    host: String,
    dir: String,
    /// The commands that install and start the node.
    commands: Vec<String>,
}

impl Summary {
    pub(super) fn new(dir: &Path, plan: &Plan) -> Self {
        let settings = &plan.settings;
        let path = |name: &str| dir.join(name).display().to_string();
        let summarize = |NewNode { name, host, .. }: &NewNode| {
            let dir = path(name.as_str());
            let target = shell_quote(format!("{}:", host.bracketed()));
            let commands =
                vec![format!("scp -r {} {target}", shell_quote(&dir)), format!("ssh -t {host} sudo sh {name}/install")];
            NodeSummary { id: name.to_string(), host: host.to_string(), dir, commands }
        };

        let (program, config) = (program::name(), shell_quote(path(CLIENT_CONFIG)));
        let mut connect = Vec::new();
        if let (Some(lost), [node]) = (&plan.replaced, &plan.nodes[..]) {
            connect.push(format!("{program} cluster replace {} {} --wait --config {config}", lost.name, node.name));
        }
        connect.push(format!("{program} doctor --config {config}"));
        if let Some(node) = plan.nodes.first() {
            connect.push(format!(
                "REDISCLI_AUTH=$(cat {}) redis-cli -h {} -p {} --tls --cacert {} ping",
                shell_quote(path(PASSWORD)),
                node.host,
                settings.redis_port,
                shell_quote(path(CA_CERT)),
            ));
        }

        let mut notes = Vec::new();
        if dir.join(USERS).exists() {
            notes.push(format!(
                "New hosts get a copy of {0}, which may have outdated passwords. Move the current users into the cluster \
                 with `{program} user import FILE`, and delete {0}.",
                path(USERS)
            ));
        }
        if plan.is_new_cluster() {
            notes.push(format!("Keep {} secret, and do not copy it to the hosts.", path(CA_KEY)));
            if plan.nodes.len() < usize::from(REPLICAS_DEFAULT) {
                let replicas = output::count(plan.nodes.len() as u64, "replica");
                notes.push(format!(
                    "A key has only {replicas}, so the loss of one host stops the cluster. Each host that you add \
                     gets another replica, until there are {REPLICAS_DEFAULT}."
                ));
            }
            if let Some(name) = &settings.sentinel {
                notes.push(format!("Sentinel clients use the master name {name}."));
            }
            if settings.sharded {
                notes.push(
                    "Job queues, and scripts or transactions on several keys, do not work with --sharded.".to_owned(),
                );
            } else if !settings.atomic {
                notes.push(
                    "Redis database 0 is the atomic namespace redis-db0, which must fit on one host. Other clients reach \
                     it with --namespace redis-db0."
                        .to_owned(),
                );
            }
        }

        Self {
            cluster: settings.name.to_string(),
            created: plan.is_new_cluster(),
            dir: dir.display().to_string(),
            client_config: path(CLIENT_CONFIG),
            storage: settings.storage,
            redis_port: settings.redis_port,
            redis_user: DEFAULT_USER,
            redis_password_file: path(PASSWORD),
            nodes: plan.nodes.iter().map(summarize).collect(),
            connect,
            notes,
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, dir, redis_port, .. } = self;
        let hosts = output::count(self.nodes.len() as u64, if self.created { "host" } else { "new host" });
        writeln!(f, "wrote the files for {hosts} of cluster {cluster} to the directory {dir}")?;

        let programs = if self.storage == Storage::Redis { "dynamomini and redis-server" } else { "dynamomini" };
        writeln!(f, "\nInstall {programs} on each host, and open UDP 7400 and 7401 and TCP {redis_port}. Then run:")?;
        for command in self.nodes.iter().flat_map(|node| &node.commands) {
            writeln!(f, "  {command}")?;
        }
        writeln!(f, "\nWhen all nodes have started:")?;
        for command in &self.connect {
            writeln!(f, "  {command}")?;
        }
        for note in &self.notes {
            write!(f, "\n{note}")?;
        }
        Ok(())
    }
}
