# Three machines in three zones, with TLS and authentication. docs/deployment.md shows how to
# create the Secret.
apiVersion: v1
kind: Service
metadata:
  name: chronosdb-nodes
spec:
  # Gives each pod a stable name. Nodes must find each other before any of them can be ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: chronosdb}
  ports:
    - {name: client, port: 9000}
    - {name: peer, port: 9001}
    - {name: https, port: 8080}
---
apiVersion: v1
kind: Service
metadata:
  name: chronosdb
spec:
  # Clients connect here first, and then to the pods that lead their partitions, or through
  # this address if they cannot reach those.
  selector: {app.kubernetes.io/name: chronosdb}
  ports:
    - {name: client, port: 9000}
    - {name: https, port: 8080}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: chronosdb
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: chronosdb}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: chronosdb
spec:
  serviceName: chronosdb-nodes
  replicas: 3
  # Start all pods together, because none is ready without a majority.
  podManagementPolicy: Parallel
  # A rolling update of such pods would stop one while another is down. With OnDelete, a change
  # reaches a pod when you evict it, and evictions obey the disruption budget.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: chronosdb}
  template:
    metadata:
      labels: {app.kubernetes.io/name: chronosdb}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        # Remove this constraint if your Kubernetes nodes have no zone label.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: chronosdb}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: chronosdb}
      containers:
        - name: node
          # Replace with the image that you built and pushed.
          image: localhost/chronosdb:0.13.0
          args: [--config, /etc/chronosdb/$(POD_NAME).toml, --log-format, json]
          lifecycle:
            # The Services stop sending connections to a pod only a moment after its deletion.
            preStop:
              exec: {command: [sleep, "5"]}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # If the volume is new, stop instead of creating an empty store. --init creates the first.
            - {name: CHRONOS_BOOTSTRAP, value: never}
            # One process for each requested CPU. "auto" would count all CPUs of the host.
            - name: CHRONOS_WORKERS
              valueFrom:
                resourceFieldRef: {resource: requests.cpu, divisor: "1"}
            # Kubernetes copies the zone from the host to the pod. A version that does not
            # leaves this empty, and each pod is then a rack of its own.
            - name: CHRONOS_RACK
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            # Probes have their own port, so that they pass while clients overload the other.
            - {name: CHRONOS_HTTP_PROBES, value: "0.0.0.0:8081"}
            # For `kubectl exec chronosdb-0 -- chronos ...`.
            - {name: CHRONOS_TLS_CA, value: /etc/chronosdb/ca.pem}
            - {name: CHRONOS_TOKEN_FILE, value: /etc/chronosdb/admin.token}
          # Worker N also listens on 9100 + N for clients, and on 9000 + N for peers.
          ports:
            - {name: client, containerPort: 9000}
            - {name: peer, containerPort: 9001}
            - {name: https, containerPort: 8080}
            - {name: probes, containerPort: 8081}
          # Holds back the other pods' evictions until this one is in sync, for up to a day.
          startupProbe:
            httpGet: {path: /in-sync, port: probes, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 17280
          readinessProbe:
            httpGet: {path: /ready, port: probes, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /health, port: probes, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # No CPU limit: throttling makes events late. Allow 1 to 2 GiB for each CPU.
          resources:
            requests: {cpu: "2", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/chronosdb}
            - {name: config, mountPath: /etc/chronosdb, readOnly: true}
      volumes:
        - name: config
          secret: {secretName: chronosdb, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
