# An example: five elastic workers in C. Delete any pod, or scale the Deployment while they train.
# "Kubernetes" in docs/deploy.md tells why there are a Deployment and a Job.
#
# First start the server, as kustomization.yaml tells. Build the workers' image with
# `docker build -f deploy/Dockerfile --target c-worker -t c-worker:1 .`, push it to your registry,
# and write its name below. Export GRADFOLD_CHECKPOINT_DIR with a URL such as s3://bucket/jobs, and
# the AWS_ variables that the pods need for it. Then run in the top folder:
#
#   gradfoldctl token new --identity deploy/kubernetes/secrets --job c-digits --for 30d --quiet |
#     kubectl create secret generic c-digits --from-file token=/dev/stdin --dry-run=client -o yaml |
#     kubectl apply --server-side -f -
#   env | grep -E '^(GRADFOLD_CHECKPOINT_DIR=|AWS_)' |
#     kubectl create secret generic checkpoints --from-env-file /dev/stdin --dry-run=client -o yaml |
#     kubectl apply --server-side -f -
#   kubectl apply -f deploy/kubernetes/elastic.yaml
#
# The token is valid for 30 days. To renew it, run the first command again. No worker restarts.
#
# When the Job is complete, run `kubectl delete -f deploy/kubernetes/elastic.yaml`. Until then, the
# Deployment starts its finished workers again and again. The checkpoint folder stays.
apiVersion: v1
kind: List
items:
  # Workers that may be evicted. A Deployment replaces an evicted pod at once.
  - apiVersion: apps/v1
    kind: Deployment
    metadata:
      name: c-digits
    spec:
      replicas: 4
      selector:
        matchLabels: {app: c-digits}
      template:
        metadata:
          labels: {app: c-digits}
        spec: &worker
          # For the current step and a checkpoint. The preStop of servers.yaml must be longer.
          terminationGracePeriodSeconds: 30
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            fsGroup: 1000 # the workers may read the token
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: worker
              image: c-worker:1
              args: [/digits.csv, "100"] # a micro-batch takes 100 ms
              env:
                - {name: GRADFOLD_SERVER, value: "gradfold:7433"} # all pods of the headless Service
                - {name: GRADFOLD_TOKEN_FILE, value: /token/token}
              envFrom:
                - secretRef: {name: checkpoints} # the bucket's URL and credentials
              resources: # an autoscaler adds a node only for pods that request something
                requests: {cpu: 100m, memory: 256Mi}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: token, mountPath: /token, readOnly: true}
          volumes:
            - name: token
              secret: {secretName: c-digits, defaultMode: 0440}

  # One more worker, whose exit status tells that the training has finished.
  - apiVersion: batch/v1
    kind: Job
    metadata:
      name: c-digits
    spec:
      backoffLimit: 6 # a program that always fails makes the Job fail
      podFailurePolicy:
        rules:
          - action: Ignore # an eviction does not count for backoffLimit
            onPodConditions: [{type: DisruptionTarget, status: "True"}]
          - action: Ignore # nor does a worker that has left after SIGTERM
            onExitCodes: {operator: In, values: [143]}
      template:
        spec:
          <<: *worker
          restartPolicy: Never
