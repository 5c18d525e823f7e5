# The library is loaded before a sanitizer has started, so it is built without one.
add_library(delays SHARED delays.c)
target_compile_options(delays PRIVATE -fno-sanitize=all -U_FORTIFY_SOURCE -Wno-pedantic)
target_link_options(delays PRIVATE -fno-sanitize=all)
set_target_properties(delays PROPERTIES C_VISIBILITY_PRESET default
    LIBRARY_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
