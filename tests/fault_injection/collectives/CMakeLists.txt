gradfold_test(test_communicator SOURCES test_communicator.c ../chaos/proxy.c
    LINKS test_server gradfold_static Threads::Threads m)
target_include_directories(test_communicator PRIVATE ../chaos)
target_compile_definitions(test_communicator PRIVATE GRADFOLDD="$<TARGET_FILE:gradfoldd>")
target_link_options(test_communicator PRIVATE LINKER:--wrap=malloc,--wrap=calloc)
add_dependencies(test_communicator gradfoldd)
# The longest test starts first, so that no core waits for it at the end.
set_tests_properties(test_communicator PROPERTIES COST 100 LABELS slow)
