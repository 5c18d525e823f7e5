# chaos checks that every push counts once while connections break and workers are killed.
# soak checks that memory and descriptors of the server do not grow under a mixed load.
add_executable(chaos audit.c chaos.c proxy.c worker.c)
add_executable(soak soak.c soak_load.c)
foreach(program chaos soak)
    target_link_libraries(${program} PRIVATE test_server gradfold_shared Threads::Threads)
    set_target_properties(${program} PROPERTIES
        RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
endforeach()
