# A three-node cluster. It needs three hosts, your image, and the secrets dynamomini-certs and dynamomini-keys; see
# docs/operations/containers.md.

# This headless service gives each pod a DNS name that survives restarts. The service's own name resolves to all pods,
# which lets new nodes discover the cluster.
apiVersion: v1
kind: Service
metadata:
  name: dynamomini
  labels: {app.kubernetes.io/name: dynamomini}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached its peers, so DNS must also list the pods that are not ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: dynamomini}
  ports:
    - {name: quic, port: 7400, protocol: UDP}
    - {name: gossip, port: 7401, protocol: UDP}
    - {name: admin, port: 7402, protocol: TCP}
---
# Balances the connections of Redis clients over the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: dynamomini-redis
  labels: {app.kubernetes.io/name: dynamomini}
spec:
  selector: {app.kubernetes.io/name: dynamomini}
  ports:
    - {name: redis, port: 6379, protocol: TCP}
---
# The admin port has no authentication. This policy does not affect the kubelet's probes or `kubectl port-forward`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: dynamomini
  labels: {app.kubernetes.io/name: dynamomini}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: dynamomini}
  policyTypes: [Ingress]
  ingress:
    # These ports authenticate their peers.
    - ports:
        - {port: 7400, protocol: UDP}
        - {port: 7401, protocol: UDP}
        - {port: 6379, protocol: TCP}
    - ports:
        - {port: 7402, protocol: TCP}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: dynamomini-admin}
        - namespaceSelector:
            matchLabels: {dynamomini-monitoring: "true"}
---
# With three replicas of each key, the loss of any two nodes leaves some keys without a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dynamomini
  labels: {app.kubernetes.io/name: dynamomini}
spec:
  maxUnavailable: 1
  # A pod that is not ready must not block the draining of its host.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: dynamomini}
---
# Settings for all nodes. Settings that depend on the pod or its namespace are set below as environment variables.
apiVersion: v1
kind: ConfigMap
metadata:
  name: dynamomini
  labels: {app.kubernetes.io/name: dynamomini}
data:
  node.toml: |
    [cluster]
    name = "shop"

    [listen]
    # The kubelet's probes cannot reach the loopback address.
    admin = "0.0.0.0:7402"
    redis = "0.0.0.0:6379"

    [tls]
    ca = "/tls/ca.crt"
    key = "/key/node.key"

    [log]
    format = "json"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dynamomini
  labels: {app.kubernetes.io/name: dynamomini}
spec:
  serviceName: dynamomini
  replicas: 3
  # Start the pods in parallel, because no pod of a new cluster becomes ready until all of them run.
  podManagementPolicy: Parallel
  # With this policy, a rolling update deletes a healthy pod while another is not ready, which costs the quorum. The script
  # `restart` evicts the pods instead, which respects the disruption budget.
  updateStrategy: {type: OnDelete}
  # A restarted pod has a new address, which clients find only when their cached DNS record expires. That usually takes at
  # most 30 seconds, so `restart` waits longer than that before it evicts the next pod.
  minReadySeconds: 45
  selector:
    matchLabels: {app.kubernetes.io/name: dynamomini}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dynamomini}
    spec:
      automountServiceAccountToken: false
      # Disable service links: they would add environment variables that start with DYNAMOMINI_, and the node uses that
      # prefix for its settings.
      enableServiceLinks: false
      # This period must be longer than the preStop hook plus redis.drain_ms plus 2 x timeouts.shutdown_ms, with a
      # margin for closing the store.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Two pods on one host would lose their copies together, so a pod stays pending until it has a host of its own.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: dynamomini}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: dynamomini}
      containers:
        - name: node
          image: registry.example.org/dynamomini:0.6.0
          args: [node, --config, /etc/dynamomini/node.toml]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: DOMAIN
              value: dynamomini.$(POD_NAMESPACE).svc.cluster.local
            - name: DYNAMOMINI_NODE_NAME
              value: $(POD_NAME)
            # The root of a volume is usually readable by everyone, so the node creates a private directory in it.
            - name: DYNAMOMINI_NODE_DATA_DIR
              value: /var/lib/dynamomini/data
            - name: DYNAMOMINI_ADVERTISE_QUIC
              value: $(POD_NAME).$(DOMAIN):7400
            # Use the IP address: a node resolves this setting only at startup, when DNS may still point to the old pod.
            - name: DYNAMOMINI_ADVERTISE_GOSSIP
              value: $(POD_IP):7401
            # The founding members. Do not change this list when you scale: further pods join through the seeds.
            - name: DYNAMOMINI_MEMBERS
              value: >-
                name=dynamomini-0,quic=dynamomini-0.$(DOMAIN):7400;
                name=dynamomini-1,quic=dynamomini-1.$(DOMAIN):7400;
                name=dynamomini-2,quic=dynamomini-2.$(DOMAIN):7400
            - name: DYNAMOMINI_CLUSTER_SEEDS
              value: $(DOMAIN):7400
            - name: DYNAMOMINI_TLS_CERT
              value: /tls/$(POD_NAME).crt
          ports:
            - {name: quic, containerPort: 7400, protocol: UDP}
            - {name: gossip, containerPort: 7401, protocol: UDP}
            - {name: admin, containerPort: 7402, protocol: TCP}
            - {name: redis, containerPort: 6379, protocol: TCP}
          # This endpoint also responds while a large store is being opened, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /health/live, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: admin}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          # Keeps serving until the Redis service has stopped sending new connections to this pod.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          # The node reads the memory limit from its cgroup, and rejects new keys before it would be OOM-killed.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dynamomini}
            - {name: config, mountPath: /etc/dynamomini, readOnly: true}
            - {name: certs, mountPath: /tls, readOnly: true}
            # The container gets only its own key. Such a file is not updated while the container runs, but a renewed
            # certificate keeps its key.
            - {name: keys, mountPath: /key/node.key, subPathExpr: $(POD_NAME).key, readOnly: true}
      volumes:
        - name: config
          configMap: {name: dynamomini}
        - name: certs
          secret: {secretName: dynamomini-certs, defaultMode: 0440}
        - name: keys
          secret: {secretName: dynamomini-keys, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
