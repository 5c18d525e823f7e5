if(TARGET own_malloc)
    gradfold_test(test_server_malloc SOURCES test_malloc.c LINKS own_malloc)
    target_compile_options(test_server_malloc PRIVATE -fno-builtin)
    target_include_directories(test_server_malloc PRIVATE ../fold) # random.h
endif()
