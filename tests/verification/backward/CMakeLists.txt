# These programs compute the backward pass of a tape, alone or through a server.
add_library(reverse_tape STATIC
    arithmetic_f32.c
    arithmetic_f64.c
    arithmetic_i64.c
    backward.c
    contributions.c
    graph.c
    graph_read.c
)
target_include_directories(reverse_tape PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
target_link_libraries(reverse_tape PUBLIC definition m)

add_executable(backward_local local.c print.c)
target_link_libraries(backward_local PRIVATE reverse_tape)
add_executable(backward_worker exchange.c print.c worker.c)
target_link_libraries(backward_worker PRIVATE reverse_tape gradfold_shared)
set_target_properties(backward_local backward_worker PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
