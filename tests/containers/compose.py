"""Runs deploy/compose.yaml as `docker compose` would."""

import shutil

import yaml
from runtime import (
    REPOSITORY,
    WORK,
    Container,
    Image,
    Mount,
    Network,
    check_keys,
    check_memory_limit,
    check_private_keys,
    eventually,
    host,
    is_healthy,
    ok,
    publish,
    redis_get,
)

FILE = yaml.safe_load((REPOSITORY / "deploy/compose.yaml").read_text().replace("$$", "$"))
SERVICES = FILE["services"]
NODES = [name for name, service in SERVICES.items() if service["command"] == ["node"]]
EMULATED = """command entrypoint environment user volumes read_only mem_limit
    healthcheck stop_grace_period depends_on ports"""
IGNORED = "image pull_policy security_opt cap_drop restart network_mode profiles"


def mount(description):
    name, target, *options = description.split(":")
    assert name in FILE["volumes"], f"volume {name} is not declared"
    source = WORK / "volumes" / name
    if not source.exists():
        # A new volume takes its owner and mode from the image's directory. If the image has none, root owns it.
        source.mkdir(parents=True, mode=0o700 if target == Image.volume else 0o755)
        if target == Image.volume:
            shutil.chown(source, *map(int, Image.user.split(":")))
    return Mount(source, target, "ro" in options)


def create(name):
    service = SERVICES[name]
    check_keys(service, f"{EMULATED} {IGNORED}")
    mounts = [mount(description) for description in service["volumes"]]
    memory_limit = int(service["mem_limit"].removesuffix("g")) << 30 if "mem_limit" in service else None
    return Container(
        name, Network(), service.get("environment", {}), service.get("user", Image.user), mounts, memory_limit
    )


def argv(name):
    return SERVICES[name].get("entrypoint", Image.entrypoint) + SERVICES[name]["command"]


def passes_health_check(node):
    form, *command = SERVICES[node.name]["healthcheck"]["test"]
    assert form == "CMD"
    return node.run(command).returncode == 0


def up():
    for dependency in {dependency for name in NODES for dependency in SERVICES[name]["depends_on"]}:
        create(dependency).output(argv(dependency))

    # A container's name resolves only while the container runs.
    nodes = []
    for name in NODES:
        nodes.append(create(name))
        publish({node.address: [node.name] for node in nodes})
        nodes[-1].start(argv(name))
        if len(nodes) == 1:
            eventually("the first node is live", lambda: nodes[0].get(7402, "/health/live")[0] == 200)
            assert not passes_health_check(nodes[0]), "a node without a quorum must not be healthy"
    eventually("all nodes pass their health checks", lambda: all(map(passes_health_check, nodes)))
    return nodes


def down(nodes):
    for node in nodes:
        node.stop(int(SERVICES[node.name]["stop_grace_period"].removesuffix("s")))
    ok("all nodes shut down within the grace period")


with host():
    nodes = up()
    cli = create("cli")
    eventually("doctor finds no problems", lambda: is_healthy(cli, len(NODES)))
    cli.output(argv("cli"))
    for namespace in ["default", "redis-db0"]:
        cli.output([*Image.entrypoint, "set", "cart:7", "apples", "--namespace", namespace])

    for node in nodes:
        check_private_keys(node, WORK / "volumes/authority" / f"{node.name}.key")
    published = [mapping for service in SERVICES.values() for mapping in service.get("ports", [])]
    assert all(mapping.startswith("127.0.0.1:") for mapping in published), published

    admin_port, redis_port = (int(mapping.split(":")[-1]) for mapping in SERVICES[nodes[0].name]["ports"])
    check_memory_limit(nodes[0], admin_port)
    tls = [WORK / "volumes/admin-tls" / file for file in ["ca.crt", "tls.crt", "tls.key"]]
    assert redis_get(nodes[0].address, redis_port, "localhost", *tls, "cart:7") == "apples"
    ok("a Redis client reads the key at the published port")

    ca = tls[0].read_text()
    down(nodes)
    up()
    assert tls[0].read_text() == ca, "the second start replaced the CA"
    read = [*Image.entrypoint, "get", "cart:7", "-r", "all"]
    eventually("the data survives new containers", lambda: cli.run(read).stdout.strip() == "apples")
