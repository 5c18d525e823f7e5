add_library(fake_server STATIC fake_answers.c fake_server.c fake_shared.c fake_tensors.c
    fake_wire.c)
target_link_libraries(fake_server PUBLIC proto base PkgConfig::XXHASH Threads::Threads)

# Parts, from within.
gradfold_test(test_client_parts SOURCES test_parts.c LINKS lib)
gradfold_test(test_client_held_bytes SOURCES test_held_bytes.c LINKS fake_server lib)

# The library as users have it.
foreach(noun calls connect deadlines faults servers shared threads views)
    gradfold_test(test_client_${noun} SOURCES test_${noun}.c LINKS fake_server gradfold_shared)
endforeach()

find_package(Python3 REQUIRED COMPONENTS Interpreter)

# With a real server on the same host.
add_executable(local_worker local_worker.c)
target_link_libraries(local_worker PRIVATE gradfold_shared)
set_target_properties(local_worker PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
add_test(NAME test_client_local
    COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/test_local.py
            $<TARGET_FILE:gradfoldd> $<TARGET_FILE:local_worker>)

# The program in docs/c-client.md.
set(readme ${CMAKE_CURRENT_SOURCE_DIR}/../../../docs/c-client.md)
set(program ${CMAKE_CURRENT_BINARY_DIR}/readme_program.c)
add_custom_command(
    OUTPUT ${program}
    COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/extract_program.py ${readme} ${program}
    DEPENDS ${readme} ${CMAKE_CURRENT_SOURCE_DIR}/extract_program.py
    COMMENT "Extracting the program of docs/c-client.md"
    VERBATIM)
add_executable(readme_program ${program})
target_link_libraries(readme_program PRIVATE gradfold_shared)
set_target_properties(readme_program PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
add_executable(readme_program_static ${program})
target_link_libraries(readme_program_static PRIVATE gradfold_static)
set_target_properties(readme_program_static PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
add_test(NAME test_client_readme
    COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/test_readme.py
            $<TARGET_FILE:gradfoldd> $<TARGET_FILE:readme_program>
            $<TARGET_FILE:readme_program_static>)
