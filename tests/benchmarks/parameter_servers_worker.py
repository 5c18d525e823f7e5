"""Runs one variant of parameter_servers, as the first process of its namespaces.

    parameter_servers_worker.py VARIANT MODEL...

Prints a line of JSON for each model. Its exit ends all other processes of the namespaces.
"""

import concurrent.futures
import contextlib
import ctypes
import json
import logging
import multiprocessing
import os
import statistics
import subprocess
import sys
import threading
import time

import numpy as np

ADDRESS = "127.0.0.1:7500"
WARM_UP_ROUNDS = 6  # the server keeps the sums of some rounds, and so allocates until then


def _resnet50_shapes():
    shapes = [(64, 3, 7, 7), (64,), (64,), (1000, 2048), (1000,)]
    inputs = 64
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        for block in range(blocks):
            kernels = [(width, inputs, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)]
            if block == 0:
                kernels.append((4 * width, inputs, 1, 1))
            for kernel in kernels:
                shapes += [kernel, kernel[:1], kernel[:1]]  # and the two vectors of BatchNorm
            inputs = 4 * width
    return shapes


def _lora_shapes():
    """Rank 8 on the seven linear layers of each of the 32 blocks of SmolLM2-360M."""
    attention = [(960, 960), (960, 320), (960, 320), (960, 960)]
    perceptron = [(960, 2560), (960, 2560), (2560, 960)]
    shapes = []
    for inputs, outputs in 32 * (attention + perceptron):
        shapes += [(8, inputs), (outputs, 8)]
    return shapes


# The shapes, and the most rounds that are measured
MODELS = {
    "tiny": ([(32, 32)], 2000),
    "lora": (_lora_shapes(), 30),
    "resnet50": (_resnet50_shapes(), 8),
    "10000": ([(16,)] * 10000, 20),
}
# Ray and RPC need up to a hundred times as long for small tensors, so they get fewer rounds.
SLOW_ROUNDS = {"tiny": 200, "lora": 10, "10000": 2}


# -- Measuring ------------------------------------------------------------------------------------


def gradients_of(model, worker):
    random = np.random.default_rng(worker)
    shapes, _ = MODELS[model]
    return {f"layer.{i}.weight": random.random(shape, np.float32) for i, shape in enumerate(shapes)}


def cpu_seconds_of_others():
    """Returns the CPU time of all other processes in this namespace."""
    library, clock, seconds = ctypes.CDLL(None), ctypes.c_int(), 0.0
    for process_id in map(int, filter(str.isdigit, os.listdir("/proc"))):
        has_clock = library.clock_getcpuclockid(process_id, ctypes.byref(clock)) == 0
        if has_clock and process_id != os.getpid():
            with contextlib.suppress(OSError):  # the process has ended
                seconds += time.clock_gettime(clock.value)
    return seconds


def measure(model, worker, exchange, is_slow=False, convert=None):
    """Returns the report of worker 0, or None.

    Args:
        exchange: Takes the gradients and the number of the round, and returns the sums.
        convert: Gives an array the type that a user of the variant has anyway.
    """
    rounds = SLOW_ROUNDS.get(model, MODELS[model][1]) if is_slow else MODELS[model][1]
    warm_up = min(WARM_UP_ROUNDS, rounds)
    gradients = gradients_of(model, worker)
    if convert:
        gradients = {name: convert(array) for name, array in gradients.items()}
    for number in range(warm_up):
        sums = exchange(gradients, number)
    others_before = cpu_seconds_of_others()
    own_before = time.process_time()
    times = [time.perf_counter()]
    for number in range(warm_up, warm_up + rounds):
        sums = exchange(gradients, number)  # as in a training, the last sums live until now
        times.append(time.perf_counter())
    cpu_seconds = time.process_time() - own_before + cpu_seconds_of_others() - others_before
    exchange(gradients, warm_up + rounds)  # worker 1 does nothing else until the clocks are read
    if worker != 0:
        return None
    first, second = gradients_of(model, 0), gradients_of(model, 1)
    for name in first:
        assert np.array_equal(sums[name], first[name] + second[name]), f"wrong sum of {name}"
    # The workers take turns in waiting for each other, so single rounds alternate in length.
    pairs = [(later - earlier) / 2 for earlier, later in zip(times, times[2:])]
    round_ms, cpu_ms = 1e3 * statistics.median(pairs), 1e3 * cpu_seconds / rounds
    return {"model": model, "round_ms": round(round_ms, 3), "cpu_ms": round(cpu_ms, 3)}


def print_report(report):
    if report:
        print(json.dumps(report), flush=True)


def run_processes(function, count):
    """Calls function(0) to function(count - 1), and waits for the first."""
    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=function, args=[number]) for number in range(count)]
    for process in processes:
        process.start()
    processes[0].join()
    assert processes[0].exitcode == 0


# -- The variants ---------------------------------------------------------------------------------


def run_gradfold(variant, models):
    import gradfold

    server = ["gradfoldd", f"--listen={ADDRESS}", "--log-level=error"]
    if variant == "gradfold-tls":
        identity = f"{os.environ['HOME']}/identity"
        subprocess.run(["gradfoldctl", "token", "init", identity], check=True, capture_output=True)
        os.environ["GRADFOLD_TOKEN_FILE"] = f"{identity}/root.token"
        server += [f"--identity={identity}", "--local=token"]
    subprocess.Popen(server)

    def work(worker):
        client = gradfold.connect(ADDRESS, connect_timeout=20, shared_memory=variant == "gradfold")
        for model in models:
            job = client.create_job(model, gradients_of(model, worker), world_size=2)

            def exchange(gradients, number):
                return client.push_pull(job, number, worker, 0, gradients)[1].arrays

            print_report(measure(model, worker, exchange))

    run_processes(work, 2)


def run_ray(_, models):
    import asyncio

    import ray

    @ray.remote(num_cpus=0)
    class Server:
        first = None

        async def add(self, gradients):
            if self.first is None:
                self.first, self.sums = gradients, asyncio.Future()
                return await self.sums
            sums = {name: self.first[name] + array for name, array in gradients.items()}
            if sum(array.nbytes for array in sums.values()) > 100_000:
                sums = ray.put(sums)  # both workers then read one copy in the object store
            self.first = None
            self.sums.set_result(sums)
            return sums

    @ray.remote
    def work(server, model, worker):
        def exchange(gradients, _):
            sums = ray.get(server.add.remote(gradients))
            return sums if isinstance(sums, dict) else ray.get(sums)

        return measure(model, worker, exchange, is_slow=True)

    ray.init(
        num_cpus=2,
        include_dashboard=False,
        object_store_memory=900 << 20,
        logging_level=logging.ERROR,
        _node_ip_address="127.0.0.1",
        _temp_dir=os.environ["HOME"],
    )
    server = Server.remote()
    for model in models:
        print_report(ray.get([work.remote(server, model, worker) for worker in (0, 1)])[0])


_first_pushes, _first_pushes_lock = [], threading.Lock()


def add_by_rpc(gradients):
    import torch

    with _first_pushes_lock:
        if not _first_pushes:
            _first_pushes.append((gradients, torch.futures.Future()))
            return _first_pushes[0][1]
        sums, future = _first_pushes.pop()
    torch._foreach_add_(list(sums.values()), list(gradients.values()))
    future.set_result(sums)
    return future


def run_rpc(variant, models):
    global add_by_rpc
    import torch
    from torch.distributed import rpc

    add_by_rpc = rpc.functions.async_execution(add_by_rpc)
    paths = {"_transports": ["uv"], "_channels": ["basic"]} if variant == "rpc-tcp" else {}

    def exchange(gradients, _):
        return rpc.rpc_sync("2", add_by_rpc, (gradients,))

    def work(rank):
        options = rpc.TensorPipeRpcBackendOptions(rpc_timeout=200, **paths)
        rpc.init_rpc(str(rank), rank=rank, world_size=3, rpc_backend_options=options)
        if rank < 2:
            for model in models:
                print_report(measure(model, rank, exchange, is_slow=True, convert=torch.from_numpy))
        if rank > 0:
            threading.Event().wait()
        os._exit(0)  # a regular end would wait for the other ranks

    run_processes(work, 3)


def run_grpc(_, models):
    import grpc

    options = [("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1)]

    def serve():
        pushes, replies = [], []

        def add():
            replies[:] = [(pushes.pop() + pushes.pop()).tobytes()]

        both_have_pushed = threading.Barrier(2, add)

        def push(message, _):
            pushes.append(np.frombuffer(message, np.float32))
            both_have_pushed.wait()
            return replies[0]

        methods = {"Push": grpc.unary_unary_rpc_method_handler(push)}
        handler = grpc.method_handlers_generic_handler("Sums", methods)
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(2), [handler], options=options)
        server.add_insecure_port(ADDRESS)
        server.start()
        server.wait_for_termination()

    def work(worker):
        push = grpc.insecure_channel(ADDRESS, options).unary_unary("/Sums/Push")

        def exchange(gradients, _):
            reply = push(b"".join(gradients.values()), wait_for_ready=True)
            joined, sums, start = np.frombuffer(reply, np.float32), {}, 0
            for name, array in gradients.items():
                sums[name] = joined[start : start + array.size].reshape(array.shape)
                start += array.size
            return sums

        for model in models:
            print_report(measure(model, worker, exchange))

    run_processes(lambda number: work(number) if number < 2 else serve(), 3)


def main(variant, *models):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    runners = {"gradfold": run_gradfold, "ray": run_ray, "rpc": run_rpc, "grpc": run_grpc}
    runners[variant.partition("-")[0]](variant, models)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except BaseException:
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    os._exit(0)  # a regular end would wait for the servers
