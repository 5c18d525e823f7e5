# Programs that run a real gradfoldd: tests/fault_injection/chaos/run and tests/fault_injection/chaos/soak start them.
add_executable(chaos audit.c chaos.c proxy.c worker.c)
add_executable(soak soak.c soak_load.c)
foreach(program chaos soak)
    target_link_libraries(${program} PRIVATE test_server gradfold_shared Threads::Threads)
    set_target_properties(${program} PROPERTIES
        RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
endforeach()
