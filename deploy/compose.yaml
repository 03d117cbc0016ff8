# A three-node cluster on one machine, for development.
# docs/operations/containers.md explains how to build the image and use it.
name: dynamomini

x-container: &container
  image: dynamomini
  pull_policy: never
  read_only: true
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  # The settings come from the environment instead of the image's default configuration file.
  command: [node]
  cap_drop: [ALL]
  mem_limit: 1g
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    certs: {condition: service_completed_successfully}
  # The image checks liveness. This checks readiness, so that `docker compose up --wait` waits for a quorum.
  healthcheck:
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/7402 && printf 'GET /health/ready HTTP/1.0\r\n\r\n' >&3 && grep -q '^HTTP/1.. 200 ' <&3
    interval: 5s
    timeout: 5s
    start_period: 60s

x-settings: &settings
  DYNAMOMINI_CLUSTER_NAME: compose
  DYNAMOMINI_MEMBERS: name=n1,quic=n1:7400; name=n2,quic=n2:7400; name=n3,quic=n3:7400
  DYNAMOMINI_LISTEN_ADMIN: 0.0.0.0:7402
  DYNAMOMINI_LISTEN_REDIS: 0.0.0.0:6379
  DYNAMOMINI_TLS_CA: /tls/ca.crt
  DYNAMOMINI_TLS_CERT: /tls/tls.crt
  DYNAMOMINI_TLS_KEY: /tls/tls.key

services:
  # Creates a CA and the missing certificates, and exits. Each container gets only its own private key.
  certs:
    <<: *container
    user: "0:0"
    network_mode: none
    healthcheck: {disable: true}
    entrypoint: [sh, -ec]
    command:
      - |
        cd /authority
        [ -e ca.crt ] || dynamomini certs --dir . init --name compose
        [ -e admin.crt ] || dynamomini certs --dir . admin admin
        for name in n1 n2 n3; do
          [ -e "$$name.crt" ] || dynamomini certs --dir . node "$$name" --host "$$name" --host localhost --host 127.0.0.1
        done
        for name in n1 n2 n3 admin; do
          install -m 644 ca.crt "/tls/$$name/ca.crt"
          install -m 644 "$$name.crt" "/tls/$$name/tls.crt"
          install -m 600 -o 7400 -g 7400 "$$name.key" "/tls/$$name/tls.key"
        done
    volumes:
      - authority:/authority
      - n1-tls:/tls/n1
      - n2-tls:/tls/n2
      - n3-tls:/tls/n3
      - admin-tls:/tls/admin

  n1:
    <<: *node
    environment: {<<: *settings, DYNAMOMINI_NODE_NAME: n1}
    volumes: ["n1-data:/var/lib/dynamomini", "n1-tls:/tls:ro"]
    # The status page has no authentication, so the ports are published on loopback only.
    ports: ["127.0.0.1:7402:7402", "127.0.0.1:6379:6379"]

  n2:
    <<: *node
    environment: {<<: *settings, DYNAMOMINI_NODE_NAME: n2}
    volumes: ["n2-data:/var/lib/dynamomini", "n2-tls:/tls:ro"]

  n3:
    <<: *node
    environment: {<<: *settings, DYNAMOMINI_NODE_NAME: n3}
    volumes: ["n3-data:/var/lib/dynamomini", "n3-tls:/tls:ro"]

  # The command line, with an administrator certificate: docker compose run --rm cli doctor
  cli:
    <<: *container
    profiles: [tools]
    command: [status]
    cap_drop: [ALL]
    healthcheck: {disable: true}
    environment:
      DYNAMOMINI_CLIENT_CLUSTER_NAME: compose
      DYNAMOMINI_CLIENT_NODES: n1:7400,n2:7400,n3:7400
      DYNAMOMINI_CLIENT_TLS_CA: /tls/ca.crt
      DYNAMOMINI_CLIENT_TLS_CERT: /tls/tls.crt
      DYNAMOMINI_CLIENT_TLS_KEY: /tls/tls.key
    volumes: ["admin-tls:/tls:ro"]

volumes:
  authority:
  admin-tls:
  n1-tls:
  n2-tls:
  n3-tls:
  n1-data:
  n2-data:
  n3-data:
