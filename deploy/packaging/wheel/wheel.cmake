# The contents of the wheel, besides the Python package. pyproject.toml sets GRADFOLD_ALONE.

# libcurl uses libzstd, too. Empty functions with those names would clash with the real ones.
set(absent ${CMAKE_BINARY_DIR}/absent.c)
execute_process(COMMAND ${CMAKE_CURRENT_LIST_DIR}/absent ${absent} ${pkgcfg_lib_CURL_curl}
    ${MICROHTTPD_LINK_LIBRARIES} ${OPENSSL_LINK_LIBRARIES} ${ZSTD_LINK_LIBRARIES}
    COMMAND_ERROR_IS_FATAL ANY)

# Debian compiles the static Jansson for programs, so a shared library cannot link its reference to
# `stdin`. Only json_loadf() reads that variable, and gradfold does not call it.
set(jansson ${CMAKE_BINARY_DIR}/libjansson.a)
execute_process(COMMAND ${CMAKE_OBJCOPY} --redefine-sym stdin=absent_stdin
    ${pkgcfg_lib_JANSSON_jansson} ${jansson} COMMAND_ERROR_IS_FATAL ANY)
set_target_properties(PkgConfig::JANSSON PROPERTIES INTERFACE_LINK_LIBRARIES ${jansson})
file(APPEND ${absent} "__attribute__((visibility(\"hidden\"))) void *absent_stdin;\n")

add_library(absent OBJECT ${absent} ${CMAKE_CURRENT_LIST_DIR}/old_glibc.c)
if(CMAKE_CROSSCOMPILING AND CMAKE_SYSTEM_PROCESSOR STREQUAL "aarch64")
    target_sources(absent PRIVATE ${CMAKE_CURRENT_LIST_DIR}/atomics.c)
endif()
target_compile_options(absent PRIVATE -w -fno-lto)
foreach(target gradfold_shared gradfoldd gradfoldctl)
    target_sources(${target} PRIVATE $<TARGET_OBJECTS:absent>)
endforeach()

install(TARGETS gradfoldd gradfoldctl RUNTIME DESTINATION ${SKBUILD_SCRIPTS_DIR} COMPONENT wheel)
install(PROGRAMS $<TARGET_FILE:gradfold_shared> DESTINATION gradfold RENAME libgradfold.so.0
    COMPONENT wheel)
install(FILES ${CMAKE_SOURCE_DIR}/proto/gradfold.proto DESTINATION gradfold COMPONENT wheel)

set(notice ${CMAKE_BINARY_DIR}/NOTICE)
file(COPY_FILE ${CMAKE_SOURCE_DIR}/deploy/packaging/wheel/NOTICE ${notice})
gradfold_notices(${notice} wheel)
if(GRADFOLD_COMPILER_LICENCE)
    file(READ ${GRADFOLD_COMPILER_LICENCE} text)
    file(APPEND ${notice} "\n==== The runtime library of the compiler Zig ====\n\n${text}")
endif()
file(READ ${notice} text)
string(REGEX MATCHALL "/usr/share/common-licenses/[A-Za-z0-9.-]*[A-Za-z0-9]" texts "${text}")
list(REMOVE_DUPLICATES texts)
install(FILES ${notice} ${texts} DESTINATION ${SKBUILD_METADATA_DIR}/licenses COMPONENT wheel)
