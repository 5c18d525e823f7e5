/* Functions of the fake server that answer one kind of request each. */
#pragma once

#include "fake_wire.h"

void fake_answer_code(struct fake_wire *wire, uint64_t id, int code, const char *message);

/* Answers OK, with the result in response. */
bool fake_answer(struct fake_wire *wire, uint64_t id, Gradfold__V1__Response *response,
                 uint64_t body);

void fake_on_hello(struct fake_wire *wire, uint64_t id, const Gradfold__V1__Hello *request,
                   const struct fake_faults *faults);
void fake_on_describe(struct fake_wire *wire, uint64_t id, const char *name);
void fake_on_delete(struct fake_wire *wire, uint64_t id, const char *name);
void fake_on_list(struct fake_wire *wire, uint64_t id);
void fake_on_close(struct fake_wire *wire, uint64_t id);
/* The number of elements of a tensor in a push. */
uint64_t fake_elements(const Gradfold__V1__TensorList *list, size_t tensor);

/* frame_bytes: the length of the body that follows the header. */
void fake_on_push(struct fake_wire *wire, const Gradfold__V1__Request *request,
                  uint64_t frame_bytes, const struct fake_faults *faults);
void fake_on_pull(struct fake_wire *wire, uint64_t id, const Gradfold__V1__Pull *pull,
                  const struct fake_faults *faults);
