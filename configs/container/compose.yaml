# Three machines with TLS and authentication. docs/deployment.md shows how to create ./secrets,
# whose files put each machine in a zone of its own.
name: chronosdb

x-node: &node
  build:
    context: ../..
    dockerfile: configs/container/Containerfile
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  environment:
    # If the volume is missing, stop instead of creating an empty store. --init creates the first one.
    CHRONOS_BOOTSTRAP: never
    # Not "auto", because the three containers share this host's CPUs.
    CHRONOS_WORKERS: "2"
    # The health check has its own port, so that it passes while clients overload the other.
    CHRONOS_HTTP_PROBES: 127.0.0.1:8081
    # For `docker compose exec n1 chronos ...`.
    CHRONOS_TLS_CA: /run/secrets/ca.pem
    CHRONOS_TOKEN_FILE: /run/secrets/admin.token
  healthcheck:
    test:
      - CMD
      - python3
      - -c
      - >-
        import ssl, urllib.request as u;
        tls = u.HTTPSHandler(context=ssl.create_default_context(cafile="/run/secrets/ca.pem"));
        u.build_opener(u.ProxyHandler({}), tls).open("https://127.0.0.1:8081/ready")
    interval: 10s
    timeout: 5s
    start_period: 5m

services:
  n1:
    <<: *node
    command: [--config, /run/secrets/n1.toml]
    secrets: [ca.pem, admin.token, secret, n1.toml, n1.pem, n1.key]
    volumes: ["n1:/var/lib/chronosdb"]
    ports: ["127.0.0.1:8080:8080"]
  n2:
    <<: *node
    command: [--config, /run/secrets/n2.toml]
    secrets: [ca.pem, admin.token, secret, n2.toml, n2.pem, n2.key]
    volumes: ["n2:/var/lib/chronosdb"]
    ports: ["127.0.0.1:8081:8080"]
  n3:
    <<: *node
    command: [--config, /run/secrets/n3.toml]
    secrets: [ca.pem, admin.token, secret, n3.toml, n3.pem, n3.key]
    volumes: ["n3:/var/lib/chronosdb"]
    ports: ["127.0.0.1:8082:8080"]

volumes:
  n1:
  n2:
  n3:

secrets:
  ca.pem: {file: secrets/ca.pem}
  admin.token: {file: secrets/admin.token}
  secret: {file: secrets/secret}
  n1.toml: {file: secrets/n1.toml}
  n1.pem: {file: secrets/n1.pem}
  n1.key: {file: secrets/n1.key}
  n2.toml: {file: secrets/n2.toml}
  n2.pem: {file: secrets/n2.pem}
  n2.key: {file: secrets/n2.key}
  n3.toml: {file: secrets/n3.toml}
  n3.pem: {file: secrets/n3.pem}
  n3.key: {file: secrets/n3.key}
