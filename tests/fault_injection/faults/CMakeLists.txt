# The program defines malloc(), recv() and other functions again. The dynamic linker prefers these
# definitions, so libuv and libmicrohttpd call them, too. That needs exported names and no
# _FORTIFY_SOURCE.
#
# These functions run before a sanitizer has started. So they are built without sanitizers.
# ThreadSanitizer replaces the same functions itself and cannot be used.
if(GRADFOLD_SANITIZE MATCHES "thread")
    return()
endif()
set(interposed interpose_calls.c interpose_memory.c outstanding.c plan.c)
if(GRADFOLD_SANITIZE)
    set_source_files_properties(${interposed} PROPERTIES
        COMPILE_OPTIONS "-fno-sanitize=all;-DOVER_ADDRESS_SANITIZER")
endif()
add_executable(fault_sweep
    audit.c
    clients.c
    rig.c
    run_one.c
    scenario_jobs.c
    scenario_peers.c
    scenario_push.c
    scenario_rounds.c
    scenario_shared.c
    sweep.c
    ${interposed}
)
target_compile_options(fault_sweep PRIVATE -U_FORTIFY_SOURCE -fno-builtin -Wno-pedantic)
target_link_libraries(fault_sweep PRIVATE gradfold_server gradfold_shared Threads::Threads m)
set_target_properties(fault_sweep PROPERTIES ENABLE_EXPORTS ON C_VISIBILITY_PRESET default
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
