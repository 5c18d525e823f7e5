# Simulated losses of power: the real store and the real core on a simulated disk.
add_executable(test_power power.c sim_disk.c)
target_link_libraries(test_power PRIVATE test_server core_rig)
set_target_properties(test_power PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
add_test(NAME test_power COMMAND test_power --losses $<IF:$<CONFIG:Dev>,400,2000>)
