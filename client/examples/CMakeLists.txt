foreach(name sum table worker)
    add_executable(example_${name} ${name}.c)
    target_link_libraries(example_${name} PRIVATE gradfold_shared m)
    set_target_properties(example_${name} PROPERTIES
        OUTPUT_NAME ${name} RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/examples)
endforeach()
