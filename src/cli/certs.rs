//! `dynamomini certs`: creates a CA, issues, renews and revokes certificates, creates signing requests and inspects PEM
//! files.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use dynamomini_common::text;
use dynamomini_model::types::{ClusterName, NodeName};
use dynamomini_transport::certs::authority::Algorithm;
use dynamomini_transport::certs::describe::{Described, Names, describe};
use dynamomini_transport::certs::subject::parse_grant;
use dynamomini_transport::certs::{Authority, CertsError, Subject, authority, store};
use dynamomini_transport::grants::Grant;
use serde_json::json;

use crate::client_bundle::Bundle;
use crate::{Context, client_bundle, limits, output, revoke};

/// The line of `.gitignore` that covers the private keys in its directory.
const KEYS_RULE: &str = "/*.key";

/// Arguments of `certs`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: create a CA, a node certificate, and a certificate for a client that may read and write one \
namespace
  dynamomini certs init --name shop
  dynamomini certs node n1 --host db1.example.org --host 10.0.0.5
  dynamomini certs client web --grant orders:get+put"
)]
pub(crate) struct Args {
    /// The directory that contains the certificate authority (CA). New files are written there too.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// Overwrite existing files. With `revoke`, this flag skips the safety checks.
    #[arg(long, global = true)]
    force: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a certificate authority (CA). Distribute ca.crt to all nodes and clients, and keep ca.key secret.
    #[command(after_help = "Example:\n  dynamomini certs init --dir certs --name shop")]
    Init {
        /// The cluster name to put in the certificate. The name is informational only.
        #[arg(long, default_value = "dynamomini")]
        name: ClusterName,
        /// Validity period in days.
        #[arg(long, default_value_t = 3650)]
        days: u32,
        /// Use ECDSA P-256 for the CA and the keys that it issues, for Redis clients that lack Ed25519.
        #[arg(long)]
        ecdsa: bool,
    },
    /// Issue a node certificate and key.
    #[command(after_help = "Example:\n  dynamomini certs node n1 --host db1.example.org --host 10.0.0.5")]
    Node {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        days: Days,
    },
    /// Issue a client certificate and key. With --out, write all the files that an application needs.
    #[command(after_help = format!("{GRANT_HELP}\n  dynamomini certs --dir cluster client web --grant 'orders:*' --out web"))]
    Client {
        #[command(flatten)]
        client: ClientArgs,
        #[command(flatten)]
        days: Days,
        #[command(flatten)]
        bundle: client_bundle::Args,
    },
    /// Issue an administrator certificate and key, which grant full access.
    #[command(after_help = "Example:\n  dynamomini certs admin alice --days 90")]
    Admin {
        /// The administrator's name.
        name: String,
        #[command(flatten)]
        days: Days,
    },
    /// Create a key and a certificate signing request (CSR) for an external CA.
    #[command(after_help = REQUEST_HELP)]
    Request {
        #[command(subcommand)]
        subject: SubjectArgs,
        /// Create an ECDSA P-256 key, for CAs that do not sign Ed25519 keys.
        #[arg(long, global = true)]
        ecdsa: bool,
    },
    /// Sign a CSR with the CA in --dir. The certificate gets every permission that the CSR requests, so inspect the CSR
    /// with `certs show` first.
    #[command(after_help = "Example:\n  dynamomini certs sign n1.csr --out n1.crt")]
    Sign {
        /// The certificate signing request.
        file: PathBuf,
        /// The certificate file to write. Defaults to the request's path with the extension .crt.
        #[arg(long)]
        out: Option<PathBuf>,
        #[command(flatten)]
        days: Days,
    },
    /// Renew a certificate, keeping its identity, host names and key.
    #[command(
        after_help = "Example:\n  dynamomini certs renew certs/n1.crt\n\nA running node reloads the renewed file automatically."
    )]
    Renew {
        /// The certificate file, which is overwritten.
        file: PathBuf,
        #[command(flatten)]
        days: Days,
    },
    /// Revoke a certificate in a running cluster, and close the connections that use it.
    Revoke(Box<revoke::Revoke>),
    /// List the revoked certificates of a running cluster, and the nodes that enforce the revocations.
    Revocations(Box<revoke::List>),
    /// Show the role, permissions, hosts, validity, issuer and fingerprints in PEM files. Private keys are never
    /// printed.
    #[command(after_help = "Example:\n  dynamomini certs show certs/*.crt")]
    Show {
        /// Certificates, signing requests or keys in PEM format.
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
enum SubjectArgs {
    /// Request a node certificate.
    Node(NodeArgs),
    /// Request a client certificate.
    #[command(after_help = GRANT_HELP)]
    Client(ClientArgs),
    /// Request an administrator certificate.
    Admin {
        /// The administrator's name.
        name: String,
    },
}

#[derive(Debug, clap::Args)]
struct NodeArgs {
    /// The node's name, which must match its node.name setting.
    name: NodeName,
    /// A DNS name or IP address of the node (repeatable). Only external tools check these names and addresses. Nodes
    /// authenticate each other by node name instead.
    #[arg(long = "host", value_name = "DNS|IP")]
    hosts: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct ClientArgs {
    /// The client's name, which appears in logs and error messages.
    name: String,
    /// The permissions to grant in one namespace (repeatable).
    #[arg(long = "grant", value_name = "NAMESPACE:PERMISSIONS[:PREFIX]", value_parser = parse_grant)]
    grants: Vec<Grant>,
    /// Allow get, put, delete and scan in all namespaces. This does not allow Lua scripts. Equivalent to --grant '*:*'.
    #[arg(long, conflicts_with = "grants")]
    all: bool,
}

#[derive(Debug, Clone, Copy, clap::Args)]
struct Days {
    /// Validity period in days. The certificate never expires later than the CA.
    #[arg(long, default_value_t = 825)]
    days: u32,
}

const GRANT_HELP: &str =
    "A grant has the form NAMESPACE:PERMISSIONS[:PREFIX]. PERMISSIONS lists the allowed operations, joined by +: get, \
put, delete, scan, and script (running Lua scripts). A * in place of NAMESPACE means every namespace. A * in \
PERMISSIONS means every operation except script. PREFIX restricts the grant to keys with that prefix.

Examples:
  dynamomini certs client web --grant orders:get+put --grant 'products:get'
  dynamomini certs client mail --grant 'users:*:mail/'
  dynamomini certs client locks --grant 'redis-db0:*+script:lock:'
  dynamomini certs client batch --all";

const REQUEST_HELP: &str = "The CA must copy these subject alternative names (URIs) from the request into the \
certificate:
  dynamomini://node/NAME  dynamomini://client/NAME  dynamomini://admin/NAME
  dynamomini://grant/NAMESPACE-or-*/PERMISSIONS-or-*/PERCENT-ENCODED-PREFIX  (one for each grant)
  dynamomini-v2://grant/...  (used instead if the grant includes the script permission)
The CA must also set the extended key usages. Nodes need serverAuth and clientAuth. Clients and administrators must \
have only clientAuth. See certs/README.md.

Example:
  dynamomini certs request node n1 --host db1.example.org";

impl NodeArgs {
    fn subject(self) -> Result<Subject, CertsError> {
        Subject::node(self.name, &self.hosts)
    }
}

impl ClientArgs {
    fn subject(self) -> anyhow::Result<Subject> {
        let all = if self.all { vec![parse_grant("*:*")?] } else { Vec::new() };
        Ok(Subject::client(&self.name, [self.grants, all].concat())?)
    }
}

impl Args {
    pub(crate) fn run(self, context: &Context) -> anyhow::Result<()> {
        let dir = CertDir { path: self.dir, force: self.force };
        match self.command {
            Command::Init { name, days, ecdsa } => {
                let algorithm = if ecdsa { Algorithm::Ecdsa } else { Algorithm::Ed25519 };
                let ca = Authority::create_with(&context.env, &name, days, algorithm)?;
                ca.save(&dir.path, dir.force)?;
                exclude_keys_from_git(&dir.path);
                let (cert, key) = (dir.path.join(authority::CA_CERT), dir.path.join(authority::CA_KEY));
                print_written(context, &format!("CA of cluster {name}"), &[&cert, &key])
            }
            Command::Node { node, days } => dir.issue(context, &node.subject()?, days),
            Command::Client { client, days, bundle } => match &bundle.out {
                None => dir.issue(context, &client.subject()?, days),
                Some(out) => dir.issue_bundle(context, client, days, out, bundle.config),
            },
            Command::Admin { name, days } => dir.issue(context, &Subject::admin(&name)?, days),
            Command::Request { subject, ecdsa } => dir.request(
                context,
                &match subject {
                    SubjectArgs::Node(node) => node.subject()?,
                    SubjectArgs::Client(client) => client.subject()?,
                    SubjectArgs::Admin { name } => Subject::admin(&name)?,
                },
                if ecdsa { Algorithm::Ecdsa } else { Algorithm::Ed25519 },
            ),
            Command::Sign { file, out, days } => dir.sign(context, &file, out, days),
            Command::Renew { file, days } => dir.renew(context, &file, days),
            Command::Revoke(revoke) => revoke.run(context, dir.force),
            Command::Revocations(list) => list.run(context),
            Command::Show { files } => show(context, &files),
        }
    }
}

/// The output directory, and whether existing files in it may be overwritten.
struct CertDir {
    path: PathBuf,
    force: bool,
}

impl CertDir {
    fn issue(&self, context: &Context, subject: &Subject, days: Days) -> anyhow::Result<()> {
        let issued = Authority::load(&self.path)?.issue(&context.env, subject, days.days)?;
        let (cert, key) = self.files(subject, "crt");
        store::write_pair((&cert, &issued.cert_pem), (&key, &issued.key_pem), self.force)?;
        exclude_keys_from_git(&self.path);
        print_written(context, &format!("certificate of {}", subject.identity()), &[&cert, &key])
    }

    fn issue_bundle(
        &self,
        context: &Context,
        client: ClientArgs,
        days: Days,
        out: &Path,
        config: Option<PathBuf>,
    ) -> anyhow::Result<()> {
        let namespace = client_bundle::only_namespace(&client.grants);
        let subject = client.subject()?;
        let issued = Authority::load(&self.path)?.issue(&context.env, &subject, days.days)?;
        let bundle = Bundle::new(&context.env, issued, &self.path, config, namespace)?;
        let files = bundle.write(out, self.force)?;
        exclude_keys_from_git(out);
        let description = format!("configuration of {} (namespace {})", subject.identity(), bundle.namespace());
        print_written(context, &description, &files.each_ref().map(PathBuf::as_path))
    }

    fn request(&self, context: &Context, subject: &Subject, algorithm: Algorithm) -> anyhow::Result<()> {
        let requested = authority::request_with(subject, algorithm)?;
        let (csr, key) = self.files(subject, "csr");
        store::write_pair((&csr, &requested.csr_pem), (&key, &requested.key_pem), self.force)?;
        exclude_keys_from_git(&self.path);
        print_written(context, &format!("signing request of {}", subject.identity()), &[&csr, &key])
    }

    fn sign(&self, context: &Context, file: &Path, out: Option<PathBuf>, days: Days) -> anyhow::Result<()> {
        let authority = Authority::load(&self.path)?;
        let (identity, cert_pem) = authority.sign_request(&context.env, file, &store::read(file)?, days.days)?;
        let cert = out.unwrap_or_else(|| file.with_extension("crt"));
        store::write_public(&cert, &cert_pem, self.force)?;
        let grants: Vec<String> = identity.uris().into_iter().skip(1).collect();
        print_written(context, &[vec![format!("certificate of {identity}")], grants].concat().join(", "), &[&cert])
    }

    fn renew(&self, context: &Context, file: &Path, days: Days) -> anyhow::Result<()> {
        let authority = Authority::load(&self.path)?;
        let cert_pem = authority.renew(&context.env, file, &store::read(file)?, days.days)?;
        // Renewal always overwrites. Nothing is lost, because the key and the identity stay the same.
        store::write_public(file, &cert_pem, true)?;
        print_written(context, "renewed certificate", &[file])
    }

    fn files(&self, subject: &Subject, extension: &str) -> (PathBuf, PathBuf) {
        let name = subject.identity().name();
        (self.path.join(format!("{name}.{extension}")), self.path.join(format!("{name}.key")))
    }
}

/// Keeps Git from staging the private keys. The directory may hold other files of the user, so only keys are excluded.
fn exclude_keys_from_git(dir: &Path) {
    let path = dir.join(".gitignore");
    if let Err(error) = add_keys_rule(&path) {
        output::note(&format!("failed to add {KEYS_RULE} to {}: {error}; do not commit the key", path.display()));
    }
}

/// Appends [`KEYS_RULE`] to a `.gitignore`, unless the file already covers the keys.
fn add_keys_rule(path: &Path) -> io::Result<()> {
    let rules = match text::read_file(path, limits::CONFIG_FILE_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        rules => rules?,
    };
    if rules.lines().any(|rule| ["*", "*.key", KEYS_RULE].contains(&rule)) {
        return Ok(());
    }
    let separator = if rules.is_empty() || rules.ends_with('\n') { "" } else { "\n" };
    let mut file = File::options().create(true).append(true).open(path)?;
    file.write_all(format!("{separator}{KEYS_RULE}\n").as_bytes())
}

fn print_written(context: &Context, description: &str, files: &[&Path]) -> anyhow::Result<()> {
    let paths: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    context
        .output
        .print(&json!({"wrote": description, "files": paths}), |_| format!("wrote {description}: {}", paths.join(", ")))
}

fn show(context: &Context, files: &[PathBuf]) -> anyhow::Result<()> {
    let mut entries = Vec::new();
    let mut text = String::new();
    for file in files {
        let blocks = describe(&store::read(file)?, context.env.wall_ms());
        if blocks.is_empty() {
            let fix = "give a certificate, signing request or key in PEM format";
            return Err(CertsError::file(file, "contains no PEM data", fix).into());
        }
        for block in blocks {
            text.push_str(&format!("{}: {}", file.display(), describe_text(&block)));
            let mut value = serde_json::to_value(&block)?;
            value["file"] = file.display().to_string().into();
            entries.push(value);
        }
    }
    context.output.print(&json!({"files": entries}), |_| text)
}

fn describe_text(block: &Described) -> String {
    match block {
        Described::Certificate {
            names,
            authority,
            subject,
            issuer,
            not_before,
            not_after,
            days_left,
            fingerprint,
            public_key,
        } => {
            let description = if *authority {
                "CA certificate".to_owned()
            } else {
                format!("certificate of {}", identity_text(names))
            };
            let remaining = if *days_left < 0 { "EXPIRED".to_owned() } else { format!("{days_left} days left") };
            format!(
                "{description}\n{}  subject      {subject}\n  issuer       {issuer}\n  valid        {not_before} to {not_after} ({remaining})\n  fingerprint  SHA-256 {fingerprint}\n  public key   SHA-256 {public_key}\n",
                names_text(names)
            )
        }
        Described::Request { names, public_key } => {
            format!(
                "signing request of {}\n{}  public key   SHA-256 {public_key}\n",
                identity_text(names),
                names_text(names)
            )
        }
        Described::Key { algorithm, public_key: Some(public_key) } => {
            format!("private key, {algorithm}\n  public key   SHA-256 {public_key}\n")
        }
        Described::Key { algorithm, public_key: None } => format!("private key in {algorithm} format\n"),
        Described::Unreadable { what } => format!("{what}\n"),
    }
}

fn identity_text(names: &Names) -> String {
    match (&names.role, &names.name) {
        (Some(role), Some(name)) => format!("{role} {name}"),
        _ => "an unknown identity".to_owned(),
    }
}

fn names_text(names: &Names) -> String {
    let rows = [
        ("grants", names.grants.join(", ")),
        ("hosts", names.hosts.join(", ")),
        ("problem", names.fault.clone().unwrap_or_default()),
    ];
    let present = rows.iter().filter(|(_, text)| !text.is_empty());
    present.fold(String::new(), |all, (name, text)| format!("{all}  {name:12} {text}\n"))
}
