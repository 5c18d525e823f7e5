"""Lists of tensors and deferred responses: other forms of the same pushes and pulls."""

import random

import exact
import wire
from case import push_message, tensor
from shared import SharedCase
from wire import ACCEPTED, DUPLICATE, F32, F64, INVALID_ARGUMENT, NON_FINITE, OK, new


def listed(job, tensors, **columns):
    """Like push_message(), for a final push with a TensorList. columns: replace the right ones."""
    right = {
        "nodes": [contribution.node for contribution, _ in tensors],
        "dtypes": [contribution.dtype for contribution, _ in tensors],
        "ndims": [len(contribution.shape) for contribution, _ in tensors],
        "dimensions": [size for contribution, _ in tensors for size in contribution.shape],
    }
    message = new(
        "Push", job=job, round=0, final=True, tensors=new("TensorList", **right | columns)
    )
    return message, b"".join(data for _, data in tensors)


class Lists(SharedCase):
    def job_of(self, tensors):
        job = f"{self._testMethodName}-{self.conn.next_id}"
        nodes = [wire.node(contribution.dtype, contribution.shape) for contribution, _ in tensors]
        spec = new("JobSpec", name=job, nodes=nodes, world_size=1)
        self.expect(self.conn.call("create_job", spec=spec), OK)
        return job

    def send_deferred(self, message, body):
        number = self.conn.take_id()
        self.conn.send_raw(
            wire.frame(wire.deferred(wire.request_header("push", number, message)), body)
        )
        return number

    def test_both_forms_are_the_same_push_and_the_same_sums(self):
        for seed in range(30):
            draw = random.Random(seed)
            tensors = []
            for node in range(draw.choice([1, 2, 5, 300])):
                shape = [draw.randrange(4) for _ in range(draw.randrange(4))]
                values = [draw.randrange(1, 99) for _ in range(wire.elements(shape))]
                tensors.append(tensor(node, values, draw.choice([F32, F64][: 1 + seed % 2]), shape))
            job, pushed = self.job_of(tensors), draw.sample(tensors, (len(tensors) + 1) // 2)
            forms = [listed(job, pushed), push_message(job, pushed, sequence=0, final=True)]
            draw.shuffle(forms)
            verdicts = [self.expect(self.conn.call("push", *form), OK) for form in forms]
            self.assertEqual([reply.result.verdict for reply in verdicts], [ACCEPTED, DUPLICATE])

            plain, as_list = (
                self.expect(
                    self.conn.call("pull", job=job, round=0, wait_ms=9000, as_list=flag), OK
                )
                for flag in (False, True)
            )
            gradients, sums = plain.result.gradients, as_list.result.sums
            self.assertEqual(as_list.body, plain.body)
            self.assertEqual(list(sums.nodes), [sum_.node for sum_ in gradients])
            self.assertEqual(wire.column(sums, "dtypes"), [sum_.dtype for sum_ in gradients])
            self.assertEqual(wire.column(sums, "ndims"), [len(sum_.shape) for sum_ in gradients])
            self.assertEqual(list(sums.dimensions), [d for sum_ in gradients for d in sum_.shape])
            self.assertEqual(
                wire.column(sums, "contributions"), [sum_.contributions for sum_ in gradients]
            )

    def test_a_column_of_a_wrong_length_is_refused(self):
        tensors = [tensor(node, [1, 2]) for node in range(3)]
        job = self.job_of(tensors)
        for columns in (
            {"dtypes": []},
            {"dtypes": [F32] * 2},
            {"ndims": [1] * 4},
            {"ndims": [2**32 - 1]},
            {"dimensions": [2, 2]},
            {"buffers": [1]},
            {"buffers": [1, 1], "offsets": [0]},
        ):
            reply = self.local.call("push", *listed(job, tensors, **columns))
            self.expect(reply, INVALID_ARGUMENT, "wrong number of entries")
        self.expect(self.local.call("push", *listed(job, tensors, dtypes=[F32], ndims=[1])), OK)

    def test_a_deferred_response_comes_without_a_further_request(self):
        job = self.job_of([tensor(0, [1])])
        for value, code in (float("inf"), NON_FINITE), (1, OK):
            push = listed(job, [tensor(0, data=exact.pack(F32, [value]))])
            self.expect(self.conn.wait(self.send_deferred(*push)), code)
