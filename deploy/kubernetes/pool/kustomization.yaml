# A pool of servers, for spread jobs. To use it, enable `components` in ../kustomization.yaml, and
# set `count` below. It needs Kubernetes 1.27 and kubectl 1.31 or newer.
#
# With the count 4, the pods are gradfold-1 to gradfold-4, each with its own volume, and the
# ConfigMap "gradfold-workers" has GRADFOLD_SERVER=gradfold-{1..4}.gradfold:7433. The list decides
# where a job is stored, so export the jobs that you need before you change the count.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [backup.yaml]
replicas:
  - {name: gradfold, count: 4}
patches:
  # Kustomize cannot subtract, so the last pod must have the number `count`.
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: gradfold}
      spec:
        ordinals: {start: 1}
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata:
        name: gradfold-workers
        annotations: {gradfold/range: "gradfold-{1..COUNT"}
      data: {GRADFOLD_SERVER: "RANGE}.gradfold:7433"}
# A replacement changes only a whole piece between delimiters, so the list takes two of them.
replacements:
  - source: {kind: StatefulSet, name: gradfold, fieldPath: spec.replicas}
    targets:
      - select: {kind: ConfigMap, name: gradfold-workers}
        fieldPaths: [metadata.annotations.gradfold/range]
        options: {delimiter: "..", index: 1}
  - source:
      {kind: ConfigMap, name: gradfold-workers, fieldPath: metadata.annotations.gradfold/range}
    targets:
      - select: {kind: ConfigMap, name: gradfold-workers}
        fieldPaths: [data.GRADFOLD_SERVER]
        options: {delimiter: "}", index: 0}
