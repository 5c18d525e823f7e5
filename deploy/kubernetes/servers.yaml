apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gradfold
  labels: {app: gradfold}
spec:
  # The workers of elastic.yaml follow a change at any time. Other jobs and gradfoldctl use the list
  # GRADFOLD_SERVER in kustomization.yaml. The component "pool" sets both from one number.
  replicas: 1
  serviceName: gradfold
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: gradfold}
  template:
    metadata:
      labels: {app: gradfold}
    spec:
      terminationGracePeriodSeconds: 60 # includes preStop
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 743 # the group of the server may read the secrets
      affinity: # two servers on one machine would share its network card
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: gradfold}
      containers:
        - name: gradfoldd
          image: gradfoldd
          env:
            - {name: GRADFOLDD_IDENTITY, value: /secrets}
            - {name: GRADFOLDD_LOCAL, value: token} # a service mesh connects through loopback
            - {name: GRADFOLDD_STATE_DIR, value: /var/lib/gradfold/jobs}
            - {name: GRADFOLD_TOKEN_FILE, value: /secrets/root.token}
          envFrom: # for `kubectl exec gradfold-0 -- gradfoldctl status`
            - configMapRef: {name: gradfold-workers}
          ports:
            - {name: workers, containerPort: 7433}
            - {name: http, containerPort: 7434}
          lifecycle:
            preStop: # workers that are evicted at the same time need a server to leave
              exec: {command: [sleep, "35"]}
          startupProbe: # reading the state may take a while
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 1
            failureThreshold: 3600
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {memory: 8Gi}
            limits: {memory: 8Gi} # the server uses nine tenths for jobs
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: state, mountPath: /var/lib/gradfold}
      volumes:
        - name: secrets
          secret: {secretName: gradfold-servers, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 32Gi}
---
# The name "gradfold" stands for all servers, and gradfold-0.gradfold for the first. A pod keeps its
# names while it starts or terminates, so that workers wait for it, and can still leave.
apiVersion: v1
kind: Service
metadata:
  name: gradfold
  labels: {app: gradfold}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: gradfold}
  ports:
    - {name: workers, port: 7433}
    - {name: http, port: 7434}
---
# `kubectl drain` restarts one server at a time. Workers notice a pause.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: gradfold
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: gradfold}
---
# Pods of this namespace reach the servers as workers. Prometheus of any namespace reads metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gradfold
spec:
  podSelector:
    matchLabels: {app: gradfold}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - port: workers
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - port: http
  egress: # only for `kubectl exec gradfold-0 -- gradfoldctl status`
    - to:
        - podSelector:
            matchLabels: {app: gradfold}
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
