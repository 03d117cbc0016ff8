//! Checks the exact message for each invalid configuration: location, problem and fix.

use std::net::{TcpListener, UdpSocket};

use crate::merge::Inputs;
use crate::tests::{NODE, NOW_MS, file, fixture_dir, mask_fixture_dir};
use crate::{HostChecks, load_client, load_node, show};

fn problems(inputs: &Inputs, checks: HostChecks) -> Vec<String> {
    let validated = load_node(inputs, checks, NOW_MS);
    validated.merged.problems.iter().map(|problem| mask_fixture_dir(&problem.to_string())).collect()
}

/// Checks the problems reported for [`NODE`] with `from` replaced by `to`. If `from` is empty, `to` is appended.
fn check(name: &str, from: &str, to: &str, expected: &[&str]) {
    assert!(from.is_empty() || NODE.contains(from), "{from:?} is not in the base configuration");
    let text = if from.is_empty() { format!("{NODE}{to}") } else { NODE.replacen(from, to, 1) };
    assert_eq!(problems(&file(name, &text), HostChecks::WithoutPorts), expected, "in\n{text}");
}

#[test]
fn base_config_is_valid() {
    assert_eq!(problems(&file("unchanged", NODE), HostChecks::All), [""; 0]);
}

#[test]
fn syntax_errors_name_line_and_column() {
    check(
        "syntax",
        "name = \"n1\"",
        "name = n1",
        &[
            "D/syntax.toml:4:8: is not valid TOML: invalid float, expected `nan`; check the syntax; string values must be quoted",
        ],
    );
    let missing = Inputs { file: Some(fixture_dir().join("none.toml")), ..Inputs::default() };
    assert_eq!(
        problems(&missing, HostChecks::All),
        ["D/none.toml: file not found; correct the path, or create the file"]
    );
    let missing = Inputs { file: Some(fixture_dir().join(".dynamomini/client.toml")), ..Inputs::default() };
    assert!(problems(&missing, HostChecks::All)[0].contains("`dynamomini dev` writes it"));
}

#[test]
fn unknown_keys_get_a_suggestion() {
    let cases = [
        ("u1", "[storge]\nengine = \"redis\"\n", "D/u1.toml:13: storge: is not a setting; did you mean storage?"),
        ("u2", "[net]\nlane = 3\n", "D/u2.toml:14: net.lane: is not a setting; did you mean net.lanes?"),
        (
            "u3",
            "[namespaces.a]\nconflikt = 1\n",
            "D/u3.toml:14: namespaces.a.conflikt: is not a setting; did you mean namespaces.a.conflict?",
        ),
        ("u4", "[frob]\nx = 1\n", "D/u4.toml:13: frob: is not a setting; see `dynamomini config keys`"),
        (
            "u5",
            "[namespaces.\"A/B\"]\n",
            "D/u5.toml:13: namespaces.A/B: namespace \"A/B\" is not valid: use 1 to 64 characters from a-z, 0-9, '-' \
             and '_'; rename the table",
        ),
    ];
    for (name, added, expected) in cases {
        check(name, "", added, &[expected]);
    }
    check(
        "u6",
        "[cluster]\n",
        "quic = \"a:1\"\n[cluster]\n",
        &["D/u6.toml:1: quic: is not a setting; did you mean listen.quic?"],
    );
    check(
        "u7",
        "[cluster]\n",
        "storage = 3\n[cluster]\n",
        &["D/u7.toml:1: storage: must be a table, not a value of type integer; write [storage] with its keys below it"],
    );
}

#[test]
fn invalid_values_report_allowed_range() {
    let cases = [
        (
            "t1",
            "[net]\nlanes = \"4\"\n",
            "D/t1.toml:14: net.lanes: must be an integer, not a string; write it as 4, without quotes",
        ),
        ("t2", "[net]\nlanes = 99\n", "D/t2.toml:14: net.lanes: 99 is not allowed; use an integer from 0 to 16"),
        (
            "t3",
            "[timeouts]\nrequest_ms = -1\n",
            "D/t3.toml:14: timeouts.request_ms: -1 is not allowed; use milliseconds from 10 to 300000, or a duration such as \"5s\"",
        ),
        (
            "t4",
            "[storage]\ndurability = \"intervall\"\n",
            "D/t4.toml:14: storage.durability: \"intervall\" is not allowed; use off, interval, every-batch; did you mean interval?",
        ),
        (
            "t5",
            "[namespaces.default]\nsloppy = \"yes\"\n",
            "D/t5.toml:14: namespaces.default.sloppy: must be a boolean, not a string; write it as true or false",
        ),
        (
            "t6",
            "[namespaces.default]\nttl = 30\n",
            "D/t6.toml:14: namespaces.default.ttl: must be a string, not an integer; write it as \"30s\"",
        ),
        (
            "t7",
            "[namespaces.default]\nttl = \"30\"\n",
            "D/t7.toml:14: namespaces.default.ttl: duration \"30\" is not valid: use a number with a unit (ms, \
             s, m, h, d or w), such as 30s or 7d",
        ),
        (
            "t8",
            "[namespaces.default]\nttl = \"0s\"\n",
            "D/t8.toml:14: namespaces.default.ttl: a TTL of 0 would expire every key immediately; use \"never\", or a longer duration",
        ),
        (
            "t9",
            "[log]\nlevel = \"loud\"\n",
            "D/t9.toml:14: log.level: log level \"loud\" is not valid: error, warn, info, debug, trace, or filters such as info,dynamomini::net=debug",
        ),
        (
            "t10",
            "[advertise]\nquic = \"host\"\n",
            "D/t10.toml:14: advertise.quic: address \"host\" is not valid: host:port, such as db1.example.org:7400 or [2001:db8::5]:7400",
        ),
    ];
    for (name, added, expected) in cases {
        check(name, "", added, &[expected]);
    }
}

#[test]
fn invalid_names_and_addresses_report_format() {
    check(
        "t11",
        "\"n1\"",
        "\"N1\"",
        &["D/t11.toml:4: node.name: node name \"N1\" is not valid: use 1 to 63 characters from a-z, 0-9 and '-', not \
             beginning or ending with '-'"],
    );
    check(
        "t12",
        "name = \"shop\"",
        "name = \"shop\"\npartitions = 1000",
        &["D/t12.toml:3: cluster.partitions: partition count \"1000\" is not valid: a power of two from 16 to 65536"],
    );
    check(
        "t13",
        "\"127.0.0.1:0\"",
        "\"localhost:0\"",
        &[
            "D/t13.toml:6: listen.quic: \"localhost:0\" is not a valid listen address; write an IP address and a port, such as 0.0.0.0:7400, 10.0.0.5:7400 or [::]:7400",
        ],
    );
    check(
        "t14",
        "name = \"shop\"\n",
        "",
        &["cluster.name: is missing; set it in D/t14.toml, by --cluster-name, or by DYNAMOMINI_CLUSTER_NAME"],
    );
}

#[test]
fn conflicting_values_are_reported() {
    let cases = [
        (
            "f1",
            "[namespaces.default]\nn = 2\nw = 3\n",
            "D/f1.toml:15: namespaces.default.w: 3 exceeds N = 2 of this namespace; use 1 to 2, one, quorum or all, or raise n",
        ),
        (
            "f2",
            "[namespaces.orders]\nr = 4\n",
            "D/f2.toml:14: namespaces.orders.r: 4 exceeds N = 3 of this namespace; use 1 to 3, one, quorum or all, or raise n",
        ),
        (
            "f3",
            "[timeouts]\nreplica_ms = 6000\n",
            "D/f3.toml:14: timeouts.replica_ms: timeouts.replica_ms = 6000 is more than timeouts.request_ms = 5000; lower timeouts.replica_ms or raise timeouts.request_ms",
        ),
        (
            "f3a",
            "[storage]\nreap_after_ms = 599999\n",
            "D/f3a.toml:14: storage.reap_after_ms: storage.reap_after_ms = 599999 is below the minimum of 600000, which lets all in-flight requests finish first; use at least 600000, or 0 to keep tombstones forever",
        ),
        (
            "f4",
            "[timeouts]\nidle_ms = 1500\n",
            "D/f4.toml:14: timeouts.idle_ms: timeouts.keepalive_ms = 1000 is more than half of timeouts.idle_ms = 1500; lower timeouts.keepalive_ms or raise timeouts.idle_ms",
        ),
        (
            "f5",
            "[[members]]\nname = \"n2\"\nquic = \"h:1\"\n",
            "D/f5.toml:4: node.name: n1 is not among the members (n2); add a [[members]] table for it, correct the name, or set cluster.seeds to join",
        ),
        (
            "f6",
            "[[members]]\nname = \"n1\"\nquic = \"h:1\"\n[[members]]\nname = \"n1\"\nquic = \"h:2\"\n",
            "D/f6.toml:17: members[1].name: duplicate value n1: members[0].name has the same value; every member needs \
             a unique name and address",
        ),
        (
            "f7",
            "[[members]]\nname = \"n1\"\nquic = \"h:1\"\n[[members]]\nname = \"n2\"\nquic = \"h:1\"\n",
            "D/f7.toml:18: members[1].quic: duplicate value h:1: members[0].quic has the same value; every member \
             needs a unique name and address",
        ),
        ("f8", "[[members]]\nname = \"n1\"\n", "D/f8.toml:13: members[0].quic: is missing; set quic for every member"),
        (
            "f9",
            "[advertise]\nquic = \"a:1\"\n[[members]]\nname = \"n1\"\nquic = \"h:1\"\n",
            "D/f9.toml:14: advertise.quic: a:1 differs from h:1 in members[0].quic; use the same value on every node, or remove this key",
        ),
    ];
    for (name, added, expected) in cases {
        check(name, "", added, &[expected]);
    }
    check(
        "f10",
        "quic = \"127.0.0.1:0\"\ngossip = \"127.0.0.1:0\"",
        "quic = \"127.0.0.1:61\"\ngossip = \"127.0.0.1:61\"",
        &[
            "D/f10.toml:7: listen.gossip: 127.0.0.1:61 uses the same UDP port as listen.quic; choose a different port for gossip",
        ],
    );
}

#[test]
fn wildcard_address_is_not_advertised() {
    let text = NODE.replacen("127.0.0.1:0", "0.0.0.0:7400", 1);
    let validated = load_node(&file("unspecified", &text), HostChecks::None, NOW_MS);
    let problems: Vec<String> = validated.merged.problems.iter().map(ToString::to_string).collect();
    assert_eq!(
        problems,
        [
            "advertise.quic: is missing, and listen.quic 0.0.0.0:7400 is a wildcard address that other nodes cannot connect to; set it to this node's externally reachable host and port, or list this node in [[members]]",
        ]
    );
}

#[test]
fn ports_in_use_are_found() {
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let udp = udp.local_addr().map(|at| (udp, at)).unwrap();
    let tcp = tcp.local_addr().map(|at| (tcp, at)).unwrap();
    let text = NODE.replacen("127.0.0.1:0", &udp.1.to_string(), 1);
    let text = text.replace("admin = \"127.0.0.1:0\"", &format!("admin = \"{}\"", tcp.1));
    let fix = "is in use; stop the process that uses it or choose another port; if the node is already running, use `config check --skip-ports`";
    assert_eq!(
        problems(&file("ports", &text), HostChecks::All),
        [
            format!("D/ports.toml:6: listen.quic: UDP port {} {fix}", udp.1),
            format!("D/ports.toml:8: listen.admin: TCP port {} {fix}", tcp.1),
        ]
    );
    let validated = load_node(&file("ports", &text), HostChecks::WithoutPorts, NOW_MS);
    assert!(validated.into_result().is_ok(), "the port check was not skipped");
}

#[test]
fn invalid_certificates_are_reported() {
    let files = |ca: &str, cert: &str, key: &str| format!("ca = \"{ca}\"\ncert = \"{cert}\"\nkey = \"{key}\"\n");
    let cases = [
        (
            "c1",
            files("ca.crt", "n1.crt", "none.key"),
            "D/c1.toml:12: tls.key: file D/none.key does not exist; correct the path, or create the file",
        ),
        (
            "c2",
            files("ca.crt", "n1.crt", "open.key"),
            "D/c2.toml:12: tls.key: D/open.key is accessible to users other than its owner (mode 0644); run: chmod 600 D/open.key",
        ),
        (
            "c3",
            files("ca.crt", "n1.crt", "n2.key"),
            "D/c3.toml:12: tls.key: D/n2.key does not match the certificate in D/n1.crt; use the key that belongs to this certificate, or issue both again",
        ),
        (
            "c4",
            files("ca.crt", "old.crt", "old.key"),
            "D/c4.toml:11: tls.cert: D/old.crt expired on 2026-07-23 14:13:20 UTC; have its CA reissue it, or run: dynamomini certs renew D/old.crt",
        ),
        (
            "c5",
            files("ca.crt", "early.crt", "early.key"),
            "D/c5.toml:11: tls.cert: D/early.crt is not valid before 2026-12-20 13:13:20 UTC; check this host's clock, or issue it again",
        ),
        (
            "c6",
            files("ca.crt", "n2.crt", "n2.key"),
            "D/c6.toml:11: tls.cert: D/n2.crt is the certificate of node n2, not of node n1; run: dynamomini certs node n1, or correct node.name",
        ),
        (
            "c7",
            files("ca.crt", "stranger.crt", "stranger.key"),
            "D/c7.toml:11: tls.cert: D/stranger.crt was not issued by the CA in D/ca.crt; use a certificate and ca.crt from the same CA, and append any intermediates to tls.cert",
        ),
        (
            "c8",
            files("n2.crt", "n1.crt", "n1.key"),
            "D/c8.toml:10: tls.ca: D/n2.crt is not a CA certificate; use the ca.crt of the CA that issued tls.cert",
        ),
        (
            "c9",
            files("ca.crt", "junk.crt", "n1.key"),
            "D/c9.toml:11: tls.cert: D/junk.crt contains no certificate; use a PEM file that begins with BEGIN CERTIFICATE",
        ),
        (
            "c10",
            files("ca.crt", "n1.crt", "junk.key"),
            "D/c10.toml:12: tls.key: D/junk.key contains no private key (no items found); use the PEM file of the private key for tls.cert",
        ),
    ];
    for (name, to, expected) in &cases {
        check(name, "ca = \"ca.crt\"\ncert = \"n1.crt\"\nkey = \"n1.key\"\n", to, &[expected]);
    }
    let to = files("ca.crt", "web.crt", "web.key");
    check(
        "c11",
        "ca = \"ca.crt\"\ncert = \"n1.crt\"\nkey = \"n1.key\"\n",
        &to,
        &[
            "D/c11.toml:11: tls.cert: D/web.crt is the certificate of client web, not of node n1; run: dynamomini certs node n1, or correct node.name",
            "D/c11.toml:11: tls.cert: D/web.crt may not be used as a server; issue it with the extended key usage serverAuth",
        ],
    );
}

#[test]
fn encrypted_key_is_rejected() {
    check(
        "c12",
        "key = \"n1.key\"",
        "key = \"sealed.key\"",
        &[
            "D/c12.toml:12: tls.key: D/sealed.key is encrypted; use an unencrypted copy: openssl pkey -in OLD -out NEW; chmod 600 NEW",
        ],
    );
}

#[test]
fn unwritable_data_dir_is_reported() {
    check(
        "d1",
        "name = \"n1\"",
        "name = \"n1\"\ndata_dir = \"ca.crt\"",
        &[
            "D/d1.toml:5: node.data_dir: D/ca.crt is not writable: D/ca.crt is not a directory; give the node's user write access, or choose another directory",
        ],
    );
}

#[test]
fn redis_engine_settings_are_validated() {
    let cases = [
        (
            "r1",
            "url = \"redis://u:hunter2@h:port\"",
            "D/r1.toml:16: storage.redis.url: Redis address \"***\" is not valid: redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], rediss://... for TLS, or unix:///PATH; in a password, write # as %23, / as %2F and ? as %3F",
        ),
        (
            "r2",
            "ca = \"ca.crt\"",
            "D/r2.toml:16: storage.redis.ca: requires TLS, but storage.redis.url does not start with rediss://; use a rediss:// URL, or remove the key",
        ),
        (
            "r3",
            "url = \"rediss://h\"\ncert = \"n1.crt\"",
            "D/r3.toml:17: storage.redis.cert: is set without storage.redis.key; set both, or neither",
        ),
        (
            "r4",
            "password = \"a\"\npassword_file = \"password\"",
            "D/r4.toml:17: storage.redis.password_file: conflicts with another Redis password setting; set only one of password_file, password and the password in url",
        ),
        (
            "r5",
            "password_file = \"open.key\"",
            "D/r5.toml:16: storage.redis.password_file: D/open.key is accessible to users other than its owner (mode 0644); run: chmod 600 D/open.key",
        ),
        (
            "r6",
            "url = \"redis://h/2\"\ndatabase = 3",
            "D/r6.toml:17: storage.redis.database: is also set in storage.redis.url; remove one of the two",
        ),
    ];
    for (name, added, expected) in cases {
        check(name, "", &format!("[storage]\nengine = \"redis\"\n[storage.redis]\n{added}\n"), &[expected]);
    }
}

#[test]
fn problems_name_flag_or_variable() {
    let mut inputs = file("places", NODE);
    inputs.env.insert("DYNAMOMINI_NET_LANES".to_owned(), "17".to_owned());
    inputs.flags.push(("net.mtu_max".to_owned(), "12".to_owned()));
    inputs.sets.push("namespaces.orders.w=9".to_owned());
    inputs.sets.push("net.lane=9".to_owned());
    assert_eq!(
        problems(&inputs, HostChecks::All),
        [
            "environment DYNAMOMINI_NET_LANES: net.lanes: 17 is not allowed; use an integer from 0 to 16",
            "flag --net-mtu-max: net.mtu_max: 12 is not allowed; use an integer from 1200 to 65527",
            "flag --set: net.lane: is not a setting; did you mean net.lanes?",
            "flag --set: namespaces.orders.w: 9 exceeds N = 3 of this namespace; use 1 to 3, one, quorum or all, or raise n",
        ]
    );
}

#[test]
fn all_problems_are_reported_together() {
    let text =
        NODE.replace("name = \"shop\"", "nam = \"shop\"").replace("n1.key", "open.key").replace("n1.crt", "old.crt");
    let validated = load_node(&file("all", &text), HostChecks::All, NOW_MS);
    let error = mask_fixture_dir(&validated.into_result().unwrap_err().to_string());
    assert_eq!(
        error,
        "the node configuration has 4 problems:\n  \
        D/all.toml:2: cluster.nam: is not a setting; did you mean cluster.name?\n  \
        cluster.name: is missing; set it in D/all.toml, by --cluster-name, or by DYNAMOMINI_CLUSTER_NAME\n  \
        D/all.toml:11: tls.cert: D/old.crt expired on 2026-07-23 14:13:20 UTC; have its CA reissue it, or run: dynamomini certs renew D/old.crt\n  \
        D/all.toml:12: tls.key: D/open.key is accessible to users other than its owner (mode 0644); run: chmod 600 D/open.key"
    );
}

#[test]
fn client_config_is_validated() {
    let text = "nodes = [\"n1\", 3]\n[cluster]\nname = \"shop\"\n[tls]\nca = \"ca.crt\"\ncert = \"web.crt\"\nkey = \"web.key\"\n";
    let problems_of = |name: &str, text: &str| {
        let validated = load_client(&file(name, text), HostChecks::All, NOW_MS);
        let problems = validated.merged.problems.iter();
        problems.map(|problem| mask_fixture_dir(&problem.to_string())).collect::<Vec<_>>()
    };
    assert_eq!(
        problems_of("k1", text),
        ["D/k1.toml:1: nodes: contains an element that is not a string; write it as [\"host:7400\"]"]
    );
    assert_eq!(
        problems_of("k2", &text.replace("[\"n1\", 3]", "[\"n1:7400\"]").replace("web.", "n1.")),
        [
            "D/k2.toml:6: tls.cert: D/n1.crt is the certificate of node n1, not of a client; run: dynamomini certs client NAME --grant NAMESPACE:PERMISSIONS, and use that certificate",
        ]
    );
}

#[test]
fn client_without_file_reports_missing_flag() {
    let flags = vec![("nodes".to_owned(), "db1:7400".to_owned())];
    let inputs = Inputs { flags, ..Inputs::default() };
    assert!(crate::client::find(None, &inputs).is_ok());
    let messages: Vec<String> =
        load_client(&inputs, HostChecks::None, NOW_MS).merged.problems.iter().map(ToString::to_string).collect();
    assert!(
        messages.iter().any(|text| text.contains("cluster.name") && text.contains("--cluster-name")),
        "{messages:?}"
    );
}

#[test]
fn non_utf8_paths_are_rejected() {
    use std::os::unix::ffi::OsStrExt;

    let odd = std::path::Path::new(std::ffi::OsStr::from_bytes(b"a\xff/n1.toml"));
    let inputs = Inputs { file: Some(odd.to_owned()), ..Inputs::default() };
    assert!(problems(&inputs, HostChecks::None)[0].contains("has a path that is not UTF-8"));
    let mut inputs = file("odd", NODE);
    inputs.env.insert("DYNAMOMINI_NODE_DATA_DIR".to_owned(), "a\u{fffd}".to_owned());
    assert!(problems(&inputs, HostChecks::None)[0].contains("node.data_dir: is not UTF-8"));
}

#[test]
fn listener_must_not_use_the_storage_port() {
    for (listener, clashes) in [("0.0.0.0:6379", true), ("127.0.0.1:6379", true), ("10.0.0.1:6379", false)] {
        let mut inputs = file("port-clash", NODE);
        inputs.sets = vec!["storage.engine=redis".to_owned(), format!("listen.redis={listener}")];
        let result = load_node(&inputs, HostChecks::None, NOW_MS).into_result();
        assert_eq!(result.is_err_and(|error| error.to_string().contains("the same TCP port")), clashes, "{listener}");
    }
}

#[test]
fn misplaced_secrets_are_not_shown() {
    let load = |text: &str, set: Option<&str>| {
        let mut inputs = file("misplaced", &format!("{NODE}[storage]\nengine = \"redis\"\n{text}\n"));
        inputs.sets.extend(set.map(str::to_owned));
        load_node(&inputs, HostChecks::All, NOW_MS).merged
    };
    for set in [
        "storage.redis.url=redis://hunter2@h",
        "storage.redis.url=redis://:hunter2",
        "storage.redis.url=redis://u:hunter2/x@h",
        "storage.redis.url=redis://h?password=hunter2",
        "storage.redis.url=unix:///socket?pass=hunter2",
        "storage.redis.url=hunter2",
        "storage.redis.password:hunter2",
        "advertise.redis=rediss://default:hunter2@h:6379",
        "listen.redis=redis://:hunter2@h",
        "cluster.seeds=redis://:hunter2@h",
        "tls.key=-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----",
    ] {
        let merged = load("", Some(set));
        let shown = format!("{}{}", show::text(&merged), show::json(&merged));
        assert!(!shown.contains("hunter2"), "{set}: {shown}");
    }
    for line in ["password = hunter2", "password = \"hunter2", "password: hunter2", "password_file = \"hunter2\""] {
        let problems = load(&format!("[storage.redis]\n{line}"), None).problems;
        assert!(!problems.is_empty() && !format!("{problems:?}").contains("hunter2"), "{line}: {problems:?}");
    }
}
