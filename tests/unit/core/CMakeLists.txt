foreach(noun any_round hostile jobs keys memory pull push quorum restore round staging random steps
        traces views waiting)
    gradfold_test(test_core_${noun} SOURCES test_${noun}.c fixture.c LINKS core_rig)
endforeach()
target_link_options(test_core_hostile PRIVATE -Wl,--wrap=strcmp)
target_link_options(test_core_memory PRIVATE -Wl,--wrap=share_of_token)
target_link_options(test_core_quorum PRIVATE -Wl,--wrap=calloc)
target_link_options(test_core_restore PRIVATE
    -Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=core_restore)
target_link_options(test_core_waiting PRIVATE
    -Wl,--wrap=pool_lacks_block,--wrap=memory_for_pushes,--wrap=schedule_early,--wrap=results_new)
gradfold_test(test_core_sources SOURCES test_sources.c shared.c fixture.c LINKS core_rig)
foreach(noun in_place in_place_fails)
    gradfold_test(test_core_${noun} SOURCES test_${noun}.c in_place_fixture.c shared.c fixture.c
        LINKS core_rig)
endforeach()
gradfold_test(test_core_adversary SOURCES test_adversary.c allocated.c LINKS core_rig access)
target_link_options(test_core_adversary PRIVATE
    -Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=strdup,--wrap=posix_memalign,--wrap=free
    -Wl,--wrap=mmap,--wrap=munmap,--wrap=must_fail)
