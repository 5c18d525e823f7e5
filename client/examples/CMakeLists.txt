add_executable(example_worker worker.c)
target_link_libraries(example_worker PRIVATE gradfold_shared m)
set_target_properties(example_worker PROPERTIES
    OUTPUT_NAME worker RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/examples)
