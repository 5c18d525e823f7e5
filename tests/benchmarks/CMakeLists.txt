# The programs that tests/benchmarks/run compares, in bin/bench. They are not built with sanitizers,
# because that would change the result.
if(GRADFOLD_SANITIZE)
    return()
endif()

add_custom_target(bench)

# bench_program(NAME SOURCES … LINKS …)
function(bench_program name)
    cmake_parse_arguments(ARG "" "" "SOURCES;LINKS" ${ARGN})
    add_executable(${name} ${name}.c bench.c words.c ${ARG_SOURCES})
    target_link_libraries(${name} PRIVATE Threads::Threads ${ARG_LINKS})
    set_target_properties(${name} PROPERTIES
        RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/bench)
    add_dependencies(bench ${name})
endfunction()

bench_program(raw_memory)
target_compile_options(raw_memory PRIVATE -O3) # -O2 does not vectorize its loop
bench_program(raw_round SOURCES socket.c)
bench_program(slow_switch)
bench_program(tls_floor SOURCES socket.c LINKS fold PkgConfig::OPENSSL)
bench_program(gradfold_round LINKS gradfold_static)
bench_program(scaling_worker LINKS gradfold_static)
pkg_check_modules(OPEN_MPI QUIET IMPORTED_TARGET ompi-c)
if(OPEN_MPI_FOUND)
    bench_program(mpi_accumulate LINKS PkgConfig::OPEN_MPI)
    bench_program(mpi_allreduce LINKS PkgConfig::OPEN_MPI)
endif()

# Runs every row with tiny sizes. Its exit status shows whether all rows work.
gradfold_suite(bench all benchmarks
    COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/run --quick --touch --no-build --build ${CMAKE_BINARY_DIR})
