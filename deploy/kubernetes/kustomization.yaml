# Servers in Kubernetes. docs/deploy.md tells when you need more than one.
#
# 1. Make the secrets, and a token for the workers of a training:
#
#      cd deploy/kubernetes
#      gradfoldctl token init secrets && touch secrets/revoked
#      gradfoldctl token new --identity secrets --job digits-1 --quiet > secrets/worker.token
#      sed -n '/BEGIN CERT/,/END CERT/p' secrets/identity.pem > secrets/server.crt
#
# 2. Push the image of deploy/Dockerfile to your registry, and write its name and version below.
# 3. Run `kubectl apply -k deploy/kubernetes`.
#
# Workers get the address from the ConfigMap "gradfold-workers", and their token from the Secret of
# that name. The workers of training.yaml need no server. To revoke a token, run
# `gradfoldctl token revoke --identity secrets ID`, and apply again.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - servers.yaml
  # - monitor.yaml # if the cluster has the Prometheus operator
# components: [pool] # several servers: pool/kustomization.yaml has their number
images:
  - {name: gradfoldd, newName: gradfoldd, newTag: 0.20.0}
configMapGenerator:
  - name: gradfold-workers
    literals:
      - GRADFOLD_SERVER=gradfold-0.gradfold:7433
  - name: gradfold-certificate
    files: [secrets/server.crt]
secretGenerator:
  - name: gradfold-servers
    files: [secrets/identity.pem, secrets/root.token, secrets/revoked]
  - name: gradfold-workers
    files: [token=secrets/worker.token]
generatorOptions:
  disableNameSuffixHash: true # pods see a changed secret without a restart
