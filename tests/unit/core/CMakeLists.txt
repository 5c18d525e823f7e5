foreach(noun any_round hostile jobs memory pull push idempotency_keys quorum restore round staging
        random traces views)
    gradfold_test(test_core_${noun} SOURCES test_${noun}.c fixture.c LINKS core_rig)
endforeach()
target_link_options(test_core_hostile PRIVATE -Wl,--wrap=strcmp)
target_link_options(test_core_quorum PRIVATE -Wl,--wrap=calloc)
target_link_options(test_core_restore PRIVATE
    -Wl,--wrap=malloc,--wrap=calloc,--wrap=realloc,--wrap=core_restore)
gradfold_test(test_core_sources SOURCES test_sources.c shared.c fixture.c LINKS core_rig)
foreach(noun in_place in_place_fails)
    gradfold_test(test_core_${noun} SOURCES test_${noun}.c in_place_fixture.c shared.c fixture.c
        LINKS core_rig)
endforeach()
gradfold_test(test_core_full_disk SOURCES test_full_disk.c LINKS core_rig)
gradfold_test(test_core_placements SOURCES test_placements.c LINKS core_rig)
gradfold_test(test_core_elastic SOURCES test_elastic.c elastic_simulation.c LINKS core_rig)
target_include_directories(test_core_elastic PRIVATE ../fold)
gradfold_test(test_core_node_runs SOURCES test_node_runs.c LINKS core_rig)
target_include_directories(test_core_node_runs PRIVATE ../fold)
