# The libraries are loaded before a sanitizer has started, so they are built without one.
foreach(name delays gvisor hanging_disk name_server)
    add_library(${name} SHARED ${name}.c)
    target_compile_options(${name} PRIVATE -fno-sanitize=all -U_FORTIFY_SOURCE -Wno-pedantic)
    target_link_options(${name} PRIVATE -fno-sanitize=all)
    set_target_properties(${name} PROPERTIES C_VISIBILITY_PRESET default
        LIBRARY_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
endforeach()

add_executable(delay_line delay_line.c)
set_target_properties(delay_line PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
