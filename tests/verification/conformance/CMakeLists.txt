# The C program of the conformance suite: see tests/verification/conformance/run.
add_executable(conformance_driver driver.c)
target_link_libraries(conformance_driver PRIVATE reverse_tape)
set_target_properties(conformance_driver PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
