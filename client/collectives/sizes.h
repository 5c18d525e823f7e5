/* The size limits of a communicator. All ranks split collectives by these numbers, so they are a
 * part of the protocol between ranks. */
#pragma once

enum {
    CHUNK_BYTES_MIN = 32 << 10,
    CHUNK_BYTES_MAX = 256 << 10, /* fits a CPU's cache, and makes the cost of a request small */
    SMALL_BYTES = 64 << 10,      /* a collective up to this size uses only the main server */
    SMALL_CHUNK_BYTES = 16 << 10,
    WINDOW_CHUNKS = 64,  /* most chunks in flight */
    LARGE_SLOTS = 32,    /* slots for large chunks of one kind, on all servers together */
    LARGE_SLOTS_MIN = 4, /* fewest slots for large chunks of one kind on each server */
    SMALL_SLOTS = 16,
    CALLS_OF_ROUND = 16, /* most calls that the ranks compare in one round */
    SHARD_SERVERS_MAX = 128,
    CHILD_DIVISOR = 4,    /* subgroups can be many, so each gets fewer slots and connections */
    CONNECTIONS_MAX = 16, /* most connections to one server */
    LANES_MAX = CONNECTIONS_MAX,
    DESCRIPTION_BYTES = 201,
    COMM_NAME_MAX = 128,
    BUCKET_NAME_MAX = 64,
    PART_NAME_BYTES = 256,
    TICK_MS = 200,    /* a rank reads the notice table after this time without progress */
    CONTROL_MS = 5000 /* the timeout of a request that no collective depends on */
};
