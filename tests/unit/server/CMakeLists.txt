# The functions get other names, so that sanitizers can check them. Some systems have larger pages.
set(names malloc calloc realloc free malloc_usable_size aligned_alloc memalign posix_memalign valloc
    pvalloc getpagesize madvise)
list(TRANSFORM names REPLACE ".+" "\\0=own_\\0")
foreach(kib 4 64)
    gradfold_test(test_server_malloc_${kib}k LINKS base Threads::Threads
        SOURCES test_malloc.c ${PROJECT_SOURCE_DIR}/server/malloc.c)
    target_compile_definitions(test_server_malloc_${kib}k PRIVATE ${names} PAGE_KIB=${kib})
    target_include_directories(test_server_malloc_${kib}k PRIVATE ../fold) # random.h
endforeach()
