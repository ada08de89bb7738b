apiVersion: v1
kind: Service # Gives each pod a DNS name, such as flags-0.flags.
metadata: {name: flags}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: flags}
  ports: [{name: peers, port: 4647, targetPort: peers}]
---
apiVersion: v1
kind: Service # For clients. It contains only pods that are ready.
metadata: {name: flags-http}
spec:
  selector: {app: flags}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: flags}
spec:
  serviceName: flags
  replicas: 3
  podManagementPolicy: Parallel
  # A rolling update would stop a healthy pod while another one is down. Use rollout.sh.
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: flags}}
  template:
    metadata: {labels: {app: flags}}
    spec:
      terminationGracePeriodSeconds: 120
      securityContext:
        {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints: # On different machines, if there are enough.
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: flags}}
      containers:
      - name: flags
        image: registry.example.com/flags:1.0.0
        args:
        - --require-mount
        - --advertise=$(POD_NAME).flags:4647
        - --cluster=flags-0.flags:4647,flags-1.flags:4647,flags-2.flags:4647
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: FLAGS_OPERATOR_TOKEN, valueFrom: {secretKeyRef: {name: flags, key: operator-token}}}
        - {name: FLAGS_SECRET, valueFrom: {secretKeyRef: {name: flags, key: secret}}}
        # For the tool `kontiki` in the container.
        - {name: NOMAD_ADDR, value: "http://127.0.0.1:8080"}
        - {name: NOMAD_TOKEN, valueFrom: {secretKeyRef: {name: flags, key: operator-token}}}
        ports: [{name: http, containerPort: 8080}, {name: peers, containerPort: 4647}]
        startupProbe: {httpGet: {path: /live, port: http}, failureThreshold: 60}
        livenessProbe: {httpGet: {path: /live, port: http}}
        readinessProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 2}
        # New requests arrive until all proxies know that the pod is stopping. Then the pod waits
        # until the others have a quorum without it.
        lifecycle: {preStop: {exec: {command: [sh, -c, "sleep 5; kontiki may-stop --wait=60s"]}}}
        securityContext:
          {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, readOnlyRootFilesystem: true}
        # A pod without requests is the first to be evicted. Adapt them to your state.
        resources: {requests: {cpu: 250m, memory: 256Mi}}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget # Limits the maintenance of Kubernetes nodes to one pod at a time.
metadata: {name: flags}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: flags}}}
