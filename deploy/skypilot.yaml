# Trains on spot machines. The server runs elsewhere, and keeps the state when they are replaced.
# The job name is SkyPilot's task id. Set GRADFOLD_SERVER, and run in the top folder:
#
#   eval "$(gradfold token new --job 'sky-*')"
#   deploy/wheels x86_64 && cp build/wheels/*_x86_64.whl client/examples
#   sky jobs launch deploy/skypilot.yaml --env GRADFOLD_SERVER --secret GRADFOLD_TOKEN
num_nodes: 2
resources: {use_spot: true}
workdir: client/examples
envs: {GRADFOLD_SERVER: null}
secrets: {GRADFOLD_TOKEN: null}
setup: pip install torch==2.16.0 gradfold-*.whl
run: gradfold run --job $SKYPILOT_TASK_ID --nnodes $SKYPILOT_NUM_NODES ddp.py
