# The Prometheus operator reads the metrics of all servers. It checks their certificate, and its token
# allows nothing else. Every 10 minutes, a job replaces the token, which is valid for an hour.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: gradfold
  labels: {app: gradfold}
spec:
  selector:
    matchLabels: {app: gradfold}
  endpoints:
    - port: http
      scheme: https
      tlsConfig:
        ca:
          configMap: {name: gradfold-certificate, key: server.crt}
        serverName: gradfoldd
      authorization:
        credentials: {name: gradfold-metrics, key: token}
      relabelings: # as in prometheus.yml, because the alerts use this name
        - {targetLabel: job, replacement: gradfoldd}
---
apiVersion: v1
kind: Secret
metadata:
  name: gradfold-metrics
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: gradfold-metrics
spec:
  schedule: "*/10 * * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 0
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: OnFailure
          serviceAccountName: gradfold-metrics
          securityContext:
            runAsNonRoot: true
            runAsUser: 743
            fsGroup: 743
            seccompProfile: {type: RuntimeDefault}
          initContainers:
            - name: token
              image: gradfoldd
              command:
                - sh
                - -ec
                - |
                  token=$(gradfoldctl token new --from /secrets/root.token --role metrics --for 1h --quiet)
                  printf '{"stringData": {"token": "%s"}}' "$token" > /new/secret
              securityContext: &least
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: secrets, mountPath: /secrets, readOnly: true}
                - {name: new, mountPath: /new}
          containers:
            - name: kubectl
              image: rancher/kubectl:v1.36.2
              command: [kubectl, patch, secret, gradfold-metrics, --patch-file=/new/secret]
              securityContext: *least
              volumeMounts:
                - {name: new, mountPath: /new, readOnly: true}
          volumes:
            - name: secrets
              secret: {secretName: gradfold-servers, defaultMode: 0440}
            - name: new
              emptyDir: {medium: Memory}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: gradfold-metrics
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: gradfold-metrics
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [gradfold-metrics]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: gradfold-metrics
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: gradfold-metrics}
subjects:
  - {kind: ServiceAccount, name: gradfold-metrics}
