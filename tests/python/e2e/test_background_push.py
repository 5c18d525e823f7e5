# Tests background_push.py, torch_gradients.py, streams.py, graph_capture.py.
"""A push from a stand-in GPU runs beside the next micro-batch, and changes no bit of the result.

Each function runs in a process with the stand-in, which fails the test after a race of two streams.
"""

import atexit
import collections
import logging
import os
import signal
import tempfile
import threading
import time

import fakecuda
import gpus
import pytest
from gpus import DEVICE, torch
from tensors import sha_of

import gradfold
import gradfold.testing
from gradfold._elastic import background_push, torch_gradients
from gradfold._elastic.background_push import BackgroundPush
from gradfold._torch_utils import streams

nn = torch.nn
MICROBATCHES, STEPS = 6, 7
SWITCH = "GRADFOLD_BACKGROUND_PUSH"


def call(body, *arguments, **variables):
    return gpus.call(with_server, body, arguments, **variables)


def with_server(body, arguments):
    with gradfold.testing.server() as server:
        os.environ["GRADFOLD_SERVER"] = server.address
        return body(server, *arguments)


def record_threads():
    """Returns a list that gets each background push when it starts."""
    threads, start = [], BackgroundPush.start

    def record(thread):
        threads.append(thread)
        start(thread)

    BackgroundPush.start = record
    return threads


def record_log():
    lines, handler = [], logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("gradfold").addHandler(handler)
    return lines


def nothing(*_):
    pass


def train(job, device=DEVICE, before=nothing, after=nothing, steps=STEPS, extra=None, **options):
    """The program uses the same tensors for each push, and spoils them when push() returns.

    Returns the weights' hash, and each step's loss, metrics and statistic.
    """
    weights = [torch.zeros(50, 40, device=device).T, torch.zeros(3, device=device).bfloat16()]
    gradients = [torch.empty_like(weight) for weight in weights]
    loss, statistic = torch.zeros((), device=device), torch.zeros(1, dtype=torch.float64)
    state, like, outcomes = {"weights": weights, "extra": extra}, [*weights, statistic], {}
    options = {"microbatches": MICROBATCHES, "metrics": True} | options
    with gradfold.ElasticLoop(None, job, state, like, **options) as loop:
        for step in loop.steps(steps):
            for index in loop.microbatches():
                generator = torch.Generator().manual_seed(step * MICROBATCHES + index)
                for gradient, weight in zip(gradients, weights):
                    gradient.copy_(torch.randn(gradient.shape, generator=generator)).add_(weight)
                loss.fill_(step + index)
                statistic.fill_(index)
                before(step, index, gradients[0])
                weight = (1, 2, 0, 3, 1, 1)[index % MICROBATCHES]
                loop.push(index, [*gradients, statistic], loss, weight, {"loss": loss})
                after(step, index, loop)
                for tensor in *gradients, loss, statistic:
                    tensor.fill_(torch.nan)
            *means, mean_statistic = loop.mean()
            for weight, mean in zip(weights, means):
                weight.sub_(mean.mul_(0.5))
            outcomes[step] = loop.loss(), loop.metrics(), mean_statistic.item()
    return sha_of(weights), outcomes


def train_without_thread(**options):
    os.environ[SWITCH] = "0"
    try:
        return train("reference", **options)
    finally:
        del os.environ[SWITCH]


# -- The usual step --------------------------------------------------------------------------------


def compare_with_and_without(_, rounding, pushes_alone):
    # The server may assign a step of up to 8 micro-batches one by one. The last micro-batch of an
    # assignment is never pushed in the background.
    options = {"rounding": rounding, "microbatches": 2 * MICROBATCHES}
    os.environ["GRADFOLD_PUSH_ALONE"] = pushes_alone
    streams.BUFFER_BYTES = 4096
    threads, lines, places = record_threads(), record_log(), []
    expected = train_without_thread(**options)
    assert not threads and not any(SWITCH in line for line in lines)

    def note_place(step, index, _):
        if len(threads) > len(places):
            places.append((step, index))

    assert train("job", after=note_place, **options) == expected
    assert sum(f"{SWITCH}=0" in line for line in lines) == 1
    return places


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize("rounding, pushes_alone", [("off", "0"), ("fine", "0"), ("off", "1")])
def test_a_program_may_overwrite_what_it_has_pushed(rounding, pushes_alone):
    places = call(compare_with_and_without, rounding, pushes_alone)
    assert places and min(places)[0] >= 2  # the determinism check makes an early step twice
    assert not {index for _, index in places} & {2, 8, 11}  # two have no weight, and one is last


def compute_during_a_push(_):
    """The thread cannot add before the program has reached its next push."""
    has_computed, pieces_on_host = threading.Event(), torch_gradients.pieces_on_host
    were_in_time = []

    def delayed(pieces):
        if isinstance(threading.current_thread(), BackgroundPush):
            were_in_time.append(has_computed.wait(30))
            has_computed.clear()
        yield from pieces

    def read_status(step, index, loop):
        assert (loop.info.workers, loop.should_report) == (1, False)

    torch_gradients.pieces_on_host = lambda gradients: delayed(pieces_on_host(gradients))
    threads = record_threads()

    def release(*_):
        if threads and threads[-1].is_alive():
            has_computed.set()

    train("job", before=release, after=read_status)
    return were_in_time


def test_the_program_computes_during_the_push():
    were_in_time = call(compute_during_a_push)
    assert len(were_in_time) >= 4 and all(were_in_time)


def train_on_the_second_gpu(_):
    torch.cuda.set_device(1)
    threads = record_threads()
    train("job", device="cuda:1")
    return bool(threads), fakecuda.counters()["contexts"]


def test_the_thread_makes_no_context_on_the_first_gpu():
    assert call(train_on_the_second_gpu, gpus=2, LOCAL_RANK="1") == (True, 0b10)


def capture_during_each_push(_):
    expected, captures, run = train_without_thread(), [], BackgroundPush.run

    def run_during_capture(thread):
        fakecuda.pretend_capture()
        run(thread)
        fakecuda.pretend_capture(False)
        captures.append(thread)

    def wait_for_threads(*_):
        for thread in threads:
            thread.join()

    BackgroundPush.run, threads = run_during_capture, record_threads()
    return train("job", after=wait_for_threads) == expected and bool(captures)


def test_the_thread_may_wait_while_the_program_captures_a_graph():
    assert call(capture_during_each_push)


def push_lazy_gradients(_, device):
    """Returns the means of a negated view and of a ZeroTensor, and the number of threads."""
    threads, results = record_threads(), set()
    like = [torch.zeros((), device=device), torch.zeros(2, device=device).bfloat16()]
    with gradfold.ElasticLoop(None, "job", {}, like, MICROBATCHES, check_determinism=False) as loop:
        for _ in loop.steps(STEPS):
            for index in loop.microbatches():
                view = torch.complex(like[0], like[0] + index).conj().imag
                signed = like[1].clone().requires_grad_()
                assert view.is_neg()
                loop.push(index, [view, *torch.autograd.grad(signed.sgn().sum(), signed)])
            negated, zeros = loop.mean()
            results.add((negated.item(), *zeros.tolist()))
    return results, bool(threads)


@pytest.mark.gpu
@pytest.mark.parametrize("device", ["cpu", DEVICE])
def test_a_lazy_gradient_is_pushed_with_its_values(device):
    assert call(push_lazy_gradients, device) == ({(-2.5, 0, 0)}, device == DEVICE)


def on_the_cpu_or_with_local_steps(_):
    threads = record_threads()
    train("cpu", "cpu")
    train("local", local_steps=8)
    os.environ[SWITCH] = "never"
    with pytest.raises(ValueError, match=f"{SWITCH} 'never': expected on or off"):
        train("job")
    return len(threads)


def test_the_cpu_and_local_steps_get_no_thread():
    assert call(on_the_cpu_or_with_local_steps) == 0


# -- Memory ----------------------------------------------------------------------------------------


def allocations():
    on_device = torch.cuda.memory_stats()["allocation.all.allocated"]
    return on_device, torch.cuda.host_memory_stats()["active_requests.allocated"]


def count_allocations_of_threads(_):
    streams.BUFFER_BYTES = 4096
    counts, start = [], BackgroundPush.start

    def run_alone(thread):
        streams._free_buffers.clear()
        before = allocations()
        start(thread)
        thread.join()
        counts.append((before, allocations()))

    BackgroundPush.start = run_alone
    train("job")
    return counts


@pytest.mark.slow
@pytest.mark.gpu
def test_the_thread_allocates_neither_device_memory_nor_pinned_memory():
    counts = call(count_allocations_of_threads)
    assert counts and all(before == after for before, after in counts)


def steps_with_threads(_, activation_megabytes):
    """The gradient has 20 MiB of the GPU's 120. A later step needs further memory for a moment."""
    gradients, threads, lines = [torch.ones(5 << 20, device=DEVICE)], record_threads(), record_log()
    steps = set()
    with gradfold.ElasticLoop(None, "job", {}, gradients, 3, check_determinism=False) as loop:
        for step in loop.steps(7):
            for index in loop.microbatches():
                loop.push(index, gradients)
            if threads:
                steps.add(step)
            threads.clear()
            if step == 4:
                torch.cuda.empty_cache()
                torch.empty(activation_megabytes << 20, dtype=torch.uint8, device=DEVICE)
                torch.cuda.empty_cache()
    return steps, any("lacks room" in line for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    "activation_megabytes, expected", [(30, ({3, 4, 5, 6}, False)), (70, ({3, 4}, True))]
)
def test_each_step_needs_room_for_two_gradients_above_the_peak(activation_megabytes, expected):
    assert call(steps_with_threads, activation_megabytes, FAKECUDA_MEGABYTES="120") == expected


def fill_the_device_within_a_step(_):
    gradients, threads, lines = [torch.ones(5 << 20, device=DEVICE)], record_threads(), record_log()
    with gradfold.ElasticLoop(None, "job", {}, gradients, 4, check_determinism=False) as loop:
        for step in loop.steps(5):
            for index in loop.microbatches():
                if (step, index) == (3, 1):
                    loop._wait_for_background()
                    threads.clear()
                    torch.cuda.empty_cache()
                    activations = torch.empty(90 << 20, dtype=torch.uint8, device=DEVICE)
                loop.push(index, gradients)
            if step == 3:
                del activations
            assert loop.mean()[0].cpu().unique().tolist() == [1]
    return len(threads), sum("memory has run out" in line for line in lines)


@pytest.mark.slow
def test_a_copy_without_memory_is_pushed_as_before():
    assert call(fill_the_device_within_a_step, FAKECUDA_MEGABYTES="120") == (0, 1)


def train_with_log(_):
    threads, lines = record_threads(), record_log()
    return train("job"), bool(threads), sum("pinned memory" in line for line in lines)


def test_without_pinned_memory_a_worker_warns_once_and_continues():
    result, has_threads, warnings = call(train_with_log, FAKECUDA_PINNED_MEGABYTES="16")
    assert has_threads and warnings == 1
    assert call(train_with_log) == (result, True, 0)


def warnings_of_host_memory(_, moment):
    """The stand-in's untouched memory belongs to no process, like that of a real driver."""
    lines, kept = record_log(), []

    def take_memory(step, *_):
        if step == moment and not kept:
            kept.append(torch.empty(3 << 30, dtype=torch.uint8, device=DEVICE))

    take_memory(None)
    train("job", before=take_memory, steps=3)
    return sum("of host memory" in line for line in lines)


@pytest.mark.parametrize("integrated, moment, count", [("1", None, 1), ("1", 0, 1), ("0", None, 0)])
def test_the_memory_of_an_integrated_gpu_is_the_hosts(integrated, moment, count):
    variables = {"FAKECUDA_INTEGRATED": integrated, "GRADFOLD_HOST_MEMORY": "3GiB"}
    assert call(warnings_of_host_memory, moment, **variables) == count


# -- Faults ----------------------------------------------------------------------------------------


def push_nan(_):
    indices = []

    def spoil(step, index, gradient):
        indices.append(index)
        if (step, index) == (5, 3):
            gradient[3, 4].fill_(torch.nan)

    with pytest.raises(gradfold.NonFinite, match="micro-batch 3 of step 5: element 154 of '0'"):
        train("job", before=spoil)
    assert indices[-1] == 4
    assert train("job")[0] == train_without_thread()[0]


@pytest.mark.slow
@pytest.mark.gpu
def test_the_next_push_raises_a_nan_and_the_job_is_unharmed():
    call(push_nan)


def fail_in_the_program(_):
    def fail(step, index, _):
        if (step, index) == (5, 1):
            raise ZeroDivisionError

    threads = record_threads()
    with pytest.raises(ZeroDivisionError):
        train("job", before=fail)
    assert threads and not any(thread.is_alive() for thread in threads)
    assert train("job")[0] == train_without_thread()[0]


def test_an_exception_of_the_program_ends_the_thread():
    call(fail_in_the_program)


def exit_during_a_push(_):
    """Returns the number of gradfold's exit handlers for pushes, and whether a thread is left."""
    handlers, register, threads = [], atexit.register, record_threads()

    def note_handler(handler):
        if handler.__module__ == background_push.__name__:
            handlers.append(handler)
        return register(handler)

    atexit.register = note_handler
    train("job")
    waiting = BackgroundPush(0, set(), lambda: waiting.call_in_program(nothing), None)
    waiting.start()
    for handler in handlers:
        handler()
    return len(handlers), any(thread.is_alive() for thread in threads)


def test_one_exit_handler_ends_the_thread_of_any_push():
    assert call(exit_during_a_push) == (1, False)


def skip_a_push(_):
    gradients = [torch.ones(4, device=DEVICE)]
    loop = gradfold.ElasticLoop(None, "job", {}, gradients, 4, check_determinism=False)
    with pytest.raises(gradfold.InvalidArgument, match="step 4: micro-batch 1 was not pushed"):
        for step in loop.steps(5):
            for index in loop.microbatches():
                if (step, index) != (4, 1):
                    loop.push(index, gradients)


def test_a_guessed_index_must_be_pushed_too():
    call(skip_a_push)


class Witness:
    """A part of the state that notes which threads use it."""

    def __init__(self):
        self.threads = set()

    def state_dict(self):
        self.threads.add(threading.current_thread())
        return {}

    def load_state_dict(self, _):
        self.state_dict()


def watch_recovery():
    """Counts the callbacks that threads hand over, and the micro-batches that are discarded."""
    seen = collections.Counter()
    call_in_program, is_wanted = BackgroundPush.call_in_program, gradfold.ElasticLoop._is_wanted

    def note_callback(thread, function):
        seen["callbacks"] += 1
        return call_in_program(thread, function)

    def note_discard(loop):
        answer = is_wanted(loop)
        seen["discarded"] += not answer
        return answer

    BackgroundPush.call_in_program, gradfold.ElasticLoop._is_wanted = note_callback, note_discard
    return seen


def restart_the_server(server):
    moments, witness, seen = {(4, 0), (5, 3), (6, 1)}, Witness(), watch_recovery()

    def restart(step, index, _):
        if (step, index) in moments:
            moments.remove((step, index))
            server.kill()
            server.start()
            time.sleep(1)  # a worker that computes looks at its servers only now and then

    found, _ = train("job", before=restart, extra=witness, checkpoint_every=100)
    assert found == train_without_thread()[0]
    assert witness.threads == {threading.main_thread()}
    return seen


def test_a_failover_changes_no_bit():
    assert call(restart_the_server)["discarded"] > 0


def lose_the_assignment(_, moment):
    """A second worker does the rest of the job meanwhile, so this one also loads a checkpoint."""
    moments, witness, seen = {moment}, Witness(), watch_recovery()

    def let_other_worker_finish(step, index, _):
        if (step, index) in moments:
            moments.clear()
            options = {"checkpoint_every": 1, "extra": Witness()}
            other = threading.Thread(target=train, args=["job", "cpu"], kwargs=options)
            other.start()
            other.join()
        if not moments:
            time.sleep(0.1)  # for the server's answer to the worker's last report

    found, _ = train("job", before=let_other_worker_finish, extra=witness, checkpoint_every=1)
    assert found == train_without_thread()[0]
    assert witness.threads == {threading.main_thread()}
    return seen


@pytest.mark.slow
def test_after_a_takeover_a_guess_is_discarded_and_only_the_programs_thread_reads_the_state():
    """The worker learns of the takeover within a few micro-batches, not always in a thread."""
    seen = sum((call(lose_the_assignment, (4, index)) for index in range(4)), collections.Counter())
    assert seen["discarded"] > 0 and seen["callbacks"] > 0


def interrupt_without_server(server):
    def kill_server(step, index, _):
        if (step, index) == (5, 0):
            server.kill()
            threading.Timer(2, os.kill, [os.getpid(), signal.SIGINT]).start()

    threads = record_threads()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        train("job", before=kill_server)
    assert not any(thread.is_alive() for thread in threads)


def test_ctrl_c_ends_a_push_that_waits_for_the_server():
    call(interrupt_without_server)


# -- Steps and the Trainer -------------------------------------------------------------------------


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        layers = nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 8)
        self.layers = nn.Sequential(*layers)

    def forward(self, x):
        return {"loss": (self.layers(x) - x.sin()).square().mean()}


def rows():
    return [{"x": x} for x in torch.randn(200, 8, generator=torch.Generator().manual_seed(0))]


def with_steps(model, job):
    from gradfold.torch import Steps

    optimizer = torch.optim.AdamW(model.to(DEVICE).parameters(), 0.01)
    loader = torch.utils.data.DataLoader(rows(), 4, shuffle=True)
    steps = Steps(model, loader, 8, {"optimizer": optimizer}, job=job, checkpoint_every=3)
    for _ in steps.until(14):
        for batch in steps.batches():
            steps.backward(model(batch["x"].to(DEVICE))["loss"])
        optimizer.step()


def with_trainer(model, job):
    import transformers

    from gradfold.transformers import make_elastic

    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=8,
            max_steps=14,
            learning_rate=0.01,
            save_strategy="no",
            report_to=[],
        )
        trainer = transformers.Trainer(model, arguments, train_dataset=rows())
        make_elastic(trainer, job=job)
        trainer.train()


def train_network(train_with, job, fatal_thread=None):
    """Returns the model's hash, and whether a push has run in the background."""
    torch.zeros(1, device=DEVICE)  # the stand-in checks the rank of each new context
    del os.environ["LOCAL_RANK"]  # a Trainer would take it for torchrun
    model, threads = Network(), record_threads()

    def die(*_):
        if len(threads) == fatal_thread:
            os.kill(os.getpid(), signal.SIGKILL)

    model.register_forward_hook(die)
    train_with(model, job)
    return sha_of(model.state_dict().values()), bool(threads)


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize("train_with", [with_steps, with_trainer])
def test_a_kill_during_a_background_push_changes_no_bit(address, name, train_with):
    if train_with is with_trainer:
        pytest.importorskip("transformers")
    variables = {"GRADFOLD_SERVER": address, "GRADFOLD_CHECKPOINT_EVERY": "3"}
    expected, has_threads = gpus.call(
        train_network, train_with, f"{name}-off", **variables, **{SWITCH: "0"}
    )
    assert not has_threads
    with pytest.raises(AssertionError, match="exit status is -9"):
        gpus.call(train_network, train_with, name, 17, **variables)
    assert gpus.call(train_network, train_with, name, **variables) == (expected, True)


# -- The advice ------------------------------------------------------------------------------------


def advice_for(_, computing_seconds, adding_seconds):
    background_push._FIRST_STEPS = 0
    pieces_on_host, lines = torch_gradients.pieces_on_host, record_log()

    def slowly(pieces):
        yield from pieces
        time.sleep(adding_seconds)

    torch_gradients.pieces_on_host = lambda gradients: slowly(pieces_on_host(gradients))
    gradients = [torch.ones(4, device=DEVICE)]
    with gradfold.ElasticLoop(None, "job", {}, gradients, 12, check_determinism=False) as loop:
        for _ in loop.steps(11):
            for index in loop.microbatches():
                time.sleep(computing_seconds)
                loop.push(index, gradients)
    return any("--microbatches 4" in line for line in lines)


@pytest.mark.slow
@pytest.mark.parametrize("seconds, is_advised", [((0.01, 0.07), True), ((0.05, 0.05), False)])
def test_fewer_micro_batches_are_advised_unless_the_computing_hides_the_pushes(seconds, is_advised):
    assert call(advice_for, *seconds) == is_advised
