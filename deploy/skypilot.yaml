# Trains on spot machines, without a server. A bucket keeps the checkpoints when SkyPilot replaces
# all machines. The job name is SkyPilot's task id. Run in the top folder:
#
#   export JOIN_SECRET=$(openssl rand -hex 16)
#   deploy/wheels x86_64 && cp build/wheels/*_x86_64.whl client/examples
#   sky jobs launch deploy/skypilot.yaml --env BUCKET=your-bucket --secret JOIN_SECRET
num_nodes: 2
resources: {use_spot: true}
workdir: client/examples
envs: {BUCKET: null}
secrets: {JOIN_SECRET: null}
file_mounts:
  /checkpoints: {name: "${BUCKET}", mode: MOUNT_CACHED}
setup: pip install torch==2.16.0 gradfold-*.whl
# A bucket has no locks between machines, so each machine gets a directory of its own.
run: |
  export GRADFOLD_JOIN="$JOIN_SECRET@$(echo $SKYPILOT_NODE_IPS | tr ' ' ,)"
  env -u JOIN_SECRET gradfold run --job $SKYPILOT_TASK_ID --resume --nnodes $SKYPILOT_NUM_NODES \
    --checkpoint-dir /checkpoints/$SKYPILOT_NODE_RANK ddp.py
