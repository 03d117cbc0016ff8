"""Runs deploy/kubernetes as Kubernetes would, with the commands in docs/operations/containers.md."""

import json
import os
import re
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import yaml
from runtime import (
    PROGRAM,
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
    shell,
)

NAMESPACE = "default"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
OBJECTS = {
    (document["kind"], document["metadata"]["name"]): document
    for path in (REPOSITORY / "deploy/kubernetes").glob("*.yaml")
    for document in yaml.safe_load_all(path.read_text())
}
STATEFUL_SET = OBJECTS["StatefulSet", "dynamomini"]["spec"]
POD = STATEFUL_SET["template"]["spec"]
(NODE,) = POD["containers"]
PORTS = {port["name"]: port["containerPort"] for port in NODE["ports"]}
HEADLESS = OBJECTS["Service", STATEFUL_SET["serviceName"]]["spec"]
POLICY = OBJECTS["NetworkPolicy", "dynamomini"]["spec"]
ADMIN = OBJECTS["Deployment", "dynamomini-admin"]["spec"]["template"]
BACKUP = OBJECTS["CronJob", "dynamomini-backup"]["spec"]["jobTemplate"]["spec"]["template"]
MANUAL = re.findall(r"```sh\n(.*?)```", (REPOSITORY / "docs/operations/containers.md").read_text(), re.DOTALL)
POD_KEYS = """containers volumes securityContext terminationGracePeriodSeconds
    automountServiceAccountToken enableServiceLinks topologySpreadConstraints affinity restartPolicy"""
CONTAINER_KEYS = """command args env ports livenessProbe readinessProbe resources volumeMounts
    name image securityContext lifecycle"""

# Shell functions that replace kubectl and dynamomini in the manual's commands. The fake kubectl stores each secret as
# a directory, and records all other kubectl commands in a file so that the test can carry them out.
KUBECTL = f"""
kubectl() {{
    case $1 in
    create) mkdir -p {WORK}/secrets/$4 && cp "${{5#--from-file=}}"/* {WORK}/secrets/$4/ ;;
    replace) cat ;;
    *) echo "$*" >>{WORK}/requests ;;
    esac
}}
dynamomini() {{ {PROGRAM} "$@" >/dev/null; }}
"""

pods = {}
# The networks of all pods that are not nodes, each with the labels of the pod and of its namespace.
clients = []


def follow_manual(fragment):
    """Runs the manual's code block that contains `fragment`. Returns its kubectl commands that manage no secret."""
    (block,) = [block for block in MANUAL if fragment in block]
    (WORK / "requests").write_text("")
    subprocess.run(["bash", "-ec", KUBECTL + block], cwd=WORK, check=True)
    return [line.split() for line in (WORK / "requests").read_text().splitlines()]


def project(volume, pod_name, group):
    """Writes a ConfigMap or a secret to a directory, with the owner and modes that the kubelet gives it."""
    if "persistentVolumeClaim" in volume:
        return claim(OBJECTS["PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"]], pod_name, group)
    directory = WORK / "volumes" / pod_name / volume["name"]
    directory.mkdir(parents=True, exist_ok=True)
    if "secret" in volume:
        source = volume["secret"]
        files = {path.name: path.read_text() for path in (WORK / "secrets" / source["secretName"]).iterdir()}
    else:
        source = volume["configMap"]
        files = OBJECTS["ConfigMap", source["name"]]["data"]
    for name, text in files.items():
        (directory / name).write_text(text)
        os.chown(directory / name, 0, group)
        (directory / name).chmod(source.get("defaultMode", 0o644) | 0o440)
    return directory


def claim(template, pod_name, group):
    """Returns a pod's persistent volume, with the ownership that fsGroup and OnRootMismatch give it."""
    directory = WORK / "claims" / f"{template['metadata']['name']}-{pod_name}"
    if not directory.exists():
        (directory / "lost+found").mkdir(parents=True)
        shell(f"chgrp -R {group} {directory}; chmod -R g+rwxs {directory}")
    return directory


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda reference: env[reference[1]], text)


def create(name, spec, claims=()):
    check_keys(spec, POD_KEYS)
    (container,) = spec["containers"]
    check_keys(container, CONTAINER_KEYS)
    security = spec["securityContext"]
    assert security["runAsUser"] != 0 and security["fsGroup"] == security["runAsGroup"]

    network = Network()
    fields = {"metadata.name": name, "metadata.namespace": NAMESPACE, "status.podIP": network.address}
    env = {}
    for variable in container["env"]:
        reference = variable.get("valueFrom")
        env[variable["name"]] = (
            fields[reference["fieldRef"]["fieldPath"]] if reference else expand(variable["value"], env)
        )

    volumes = {volume["name"]: project(volume, name, security["fsGroup"]) for volume in spec["volumes"]}
    volumes |= {template["metadata"]["name"]: claim(template, name, security["fsGroup"]) for template in claims}
    mounts = []
    for item in container["volumeMounts"]:
        check_keys(item, "name mountPath readOnly subPathExpr")
        source = volumes[item["name"]] / expand(item.get("subPathExpr", ""), env)
        assert source.exists(), source
        mounts.append(Mount(source, item["mountPath"], item.get("readOnly", False)))
    amount, unit = re.fullmatch(r"(\d+)([MG])i", container["resources"]["limits"]["memory"]).groups()
    memory_limit = int(amount) << {"M": 20, "G": 30}[unit]
    return Container(name, network, env, f"{security['runAsUser']}:{security['runAsGroup']}", mounts, memory_limit)


def is_selected(peer, labels):
    """Returns whether a peer of the network policy selects a client. `labels` holds the labels for each kind of selector."""
    ((kind, selector),) = peer.items()
    return selector["matchLabels"].items() <= labels.get(kind, {}).items()


def enforce_policy(pod):
    """Turns the network policy into a firewall. As in Kubernetes, the pod's host can reach every port."""
    rules = ["ct state established,related accept", "iif lo accept", "ip saddr 10.88.0.1 accept"]
    for rule in POLICY["ingress"]:
        sources = [""]
        if "from" in rule:
            allowed = [network for network, labels in clients if any(is_selected(peer, labels) for peer in rule["from"])]
            sources = [f"ip saddr {network.address}" for network in allowed]
        for port in rule["ports"]:
            rules += [f"{source} {port['protocol'].lower()} dport {port['port']} accept" for source in sources]
    chain = f"chain ingress {{ type filter hook input priority 0; policy drop; {'; '.join(rules)}; }}"
    script = f"flush ruleset\ntable ip pod {{\n{chain}\n}}\n"
    subprocess.run(["nsenter", f"--net=/run/netns/{pod.network.name}", "nft", "-f", "-"], input=script, text=True, check=True)


def add_client(network, **labels):
    clients.append((network, labels))
    for pod in pods.values():
        enforce_policy(pod)
    return network


def connects(network, pod, port):
    connect = ["timeout", "5", "bash", "-c", f"exec 3<>/dev/tcp/{pod.address}/{PORTS[port]}"]
    return subprocess.run(["nsenter", f"--net=/run/netns/{network.name}", *connect], check=False).returncode == 0


def check_network_policy(admin):
    ((_, _, _, label),) = follow_manual("kubectl label namespace")
    monitoring = add_client(Network(), namespaceSelector=dict([label.split("=")]))
    other = add_client(Network(), podSelector={"app.kubernetes.io/name": "shop"})
    pod = pods["dynamomini-0"]
    assert connects(admin.network, pod, "admin") and connects(monitoring, pod, "admin")
    assert connects(other, pod, "redis") and not connects(other, pod, "admin")
    ok("only the admin pod and the monitoring reach the admin port")


def is_safe_to_stop(pod):
    """Asks a node as deploy/kubernetes/restart does."""
    (ask,) = re.findall(r"^ask='(.*)'$", (REPOSITORY / "deploy/kubernetes/restart").read_text(), re.MULTILINE)
    return " 200 " in pod.run(["bash", "-c", ask]).stdout


def start(name):
    pod = pods[name] = create(name, POD, STATEFUL_SET["volumeClaimTemplates"])
    enforce_policy(pod)
    pod.start(NODE.get("command", Image.entrypoint) + [expand(argument, pod.env) for argument in NODE["args"]])
    return pod


def delete(name):
    pods.pop(name).stop(POD["terminationGracePeriodSeconds"] - NODE["lifecycle"]["preStop"]["sleep"]["seconds"])


def passes(pod, probe):
    request = NODE[probe]["httpGet"]
    return pod.get(PORTS[request["port"]], request["path"])[0] == 200


def is_ready(pod):
    return passes(pod, "readinessProbe")


def update_dns():
    """Publishes the records of the headless service, including the short names that the search domains resolve."""
    service = STATEFUL_SET["serviceName"]
    listed = [pod for pod in pods.values() if HEADLESS.get("publishNotReadyAddresses") or is_ready(pod)]
    publish(
        {
            pod.address: [f"{pod.name}.{service}.{DOMAIN}", f"{pod.name}.{service}", f"{service}.{DOMAIN}"]
            for pod in listed
        }
    )


def scale(replicas):
    names = [f"dynamomini-{ordinal}" for ordinal in range(replicas)]
    for name in sorted(set(pods) - set(names)):
        delete(name)
    for name in [name for name in names if name not in pods]:
        pod = start(name)
        if STATEFUL_SET.get("podManagementPolicy") != "Parallel":
            update_dns()
            eventually(f"{name} is ready", lambda: is_ready(pod))
    eventually(
        f"{replicas} pods are live before DNS knows them",
        lambda: all(passes(pod, "livenessProbe") for pod in pods.values()),
    )
    update_dns()
    eventually(f"{replicas} pods are ready", lambda: all(map(is_ready, pods.values())))


def carry_out(requests, admin):
    for request in requests:
        match request:
            case ["exec", "deploy/dynamomini-admin", "--", *command]:
                admin.output(command)
            case ["scale", "statefulset/dynamomini", replicas]:
                scale(int(replicas.removeprefix("--replicas=")))
            case ["delete", "pvc", name]:
                shutil.rmtree(WORK / "claims" / name)
            case _:
                raise AssertionError(f"the test does not know kubectl {request}")


def check_references():
    """Checks the references between objects, which the schemas do not cover."""
    labels = STATEFUL_SET["template"]["metadata"]["labels"]
    budget = OBJECTS["PodDisruptionBudget", "dynamomini"]["spec"]
    assert STATEFUL_SET["selector"]["matchLabels"] == budget["selector"]["matchLabels"] == labels
    assert POLICY["podSelector"]["matchLabels"] == labels
    # The test has no scheduler, so it only checks that the rule against sharing a host is mandatory.
    (separation,) = POD["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert separation == {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}}
    assert HEADLESS["clusterIP"] == "None"
    exposed = {(port["name"], port["containerPort"], port["protocol"]) for port in NODE["ports"]}
    for service in [document["spec"] for (kind, _), document in OBJECTS.items() if kind == "Service"]:
        assert service["selector"] == labels
        assert {(port["name"], port["port"], port["protocol"]) for port in service["ports"]} <= exposed


def write_until(admin, done):
    """Writes keys until `done` is set, and returns their number. Fails if a write fails."""
    count = 0
    while not done.wait(0.1):
        admin.output(["dynamomini", "set", f"rolling/{count}", "value", "--timeout", "30s"])
        count += 1
    return count


def rolling_restart(admin):
    for name in sorted(pods, reverse=True):
        eventually(f"{name} is safe to stop", lambda: is_safe_to_stop(pods[name]))
        delete(name)
        pod = start(name)
        eventually(f"{name} is ready while DNS still has its old address", lambda: is_ready(pod))
        update_dns()
        # This wait emulates the pause of deploy/kubernetes/restart.
        eventually(f"all nodes reach {name}", lambda: is_healthy(admin, len(pods)))


def restart_with_stale_dns():
    """Restarts every pod while DNS keeps all old addresses. The nodes must find each other through gossip."""
    for name in sorted(pods, reverse=True):
        delete(name)
        start(name)
        eventually(f"the nodes reach {name} without DNS", lambda: all(map(reaches_all_peers, pods.values())))
    update_dns()


def reaches_all_peers(pod):
    status, body = pod.get(PORTS["admin"], "/status")
    states = [peer["state"] for peer in json.loads(body)["peers"]] if status == 200 else []
    return is_ready(pod) and states == ["up"] * (len(pods) - 1)


def has_keys(admin, count):
    return len(admin.run(["dynamomini", "scan", "rolling/", "-r", "all"]).stdout.splitlines()) == count


with host():
    check_references()
    follow_manual("init --name")
    scale(STATEFUL_SET["replicas"])
    admin = create("dynamomini-admin", ADMIN["spec"])
    add_client(admin.network, podSelector=ADMIN["metadata"]["labels"])
    eventually("doctor finds no problems", lambda: is_healthy(admin, 3))
    check_memory_limit(pods["dynamomini-0"], PORTS["admin"])
    for pod in pods.values():
        check_private_keys(pod, WORK / "authority" / f"{pod.name}.key")
    check_network_policy(admin)

    for namespace in ["default", "redis-db0"]:
        admin.output(["dynamomini", "set", "cart:7", "apples", "--namespace", namespace])
    tls = [WORK / "authority" / file for file in ["ca.crt", "admin.crt", "admin.key"]]
    assert (
        redis_get(pods["dynamomini-1"].address, PORTS["redis"], f"dynamomini-redis.{DOMAIN}", *tls, "cart:7")
        == "apples"
    )
    ok("a Redis client reads the key under the service's name")

    with ThreadPoolExecutor() as executor:
        done = threading.Event()
        writer = executor.submit(write_until, admin, done)
        try:
            rolling_restart(admin)
        finally:
            done.set()
    written = writer.result()
    assert written > 0
    ok(f"all {written} writes succeeded during the rolling restart")

    restart_with_stale_dns()
    eventually("the cluster is healthy after DNS has caught up", lambda: admin.run(["dynamomini", "status"]).returncode == 0)
    carry_out(follow_manual("backup create"), admin)
    ok("the admin pod writes a backup to its volume")
    job = create("dynamomini-backup", BACKUP["spec"])
    add_client(job.network, podSelector=BACKUP["metadata"]["labels"])
    job.output(["dynamomini", *BACKUP["spec"]["containers"][0]["args"]])
    ok("the scheduled job writes a backup")

    carry_out(follow_manual("--replicas=4"), admin)
    eventually("the new node is a member", lambda: is_healthy(admin, 4))

    for name in sorted(pods):
        delete(name)
    scale(4)
    eventually("the data survives a restart of all pods", lambda: has_keys(admin, written))
    eventually("the cluster is healthy again", lambda: is_healthy(admin, 4))

    carry_out(follow_manual("cluster leave"), admin)
    eventually(
        "three nodes have all keys after scaling down", lambda: is_healthy(admin, 3) and has_keys(admin, written)
    )
