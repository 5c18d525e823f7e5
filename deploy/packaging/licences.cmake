# Makes the notices of the wheel and of the Debian packages from licences.txt. The text of
# each notice is the copyright file of the Debian package that was linked, or a file of this tree.

set(GRADFOLD_LIBRARIES_ROOT "" CACHE PATH "Where the linked Debian packages are unpacked, if not /")
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS deploy/packaging/licences.txt)

# Appends the notices for `where` ("wheel" or "all") to the file `output`.
function(gradfold_notices output where)
    file(STRINGS deploy/packaging/licences.txt rows REGEX "^[^#]")
    foreach(row IN LISTS rows)
        separate_arguments(row UNIX_COMMAND "${row}")
        list(POP_FRONT row name licence row_where package)
        if(row_where STREQUAL "all")
            file(READ ${CMAKE_SOURCE_DIR}/${package} text)
            file(APPEND ${output} "\n==== ${name} (${licence}) ====\n\n${text}")
            continue()
        elseif(NOT where STREQUAL "wheel")
            continue()
        endif()
        set(root "")
        set(query dpkg-query --show "--showformat=\${Source} \${Version}" ${package})
        if(GRADFOLD_LIBRARIES_ROOT)
            set(root ${GRADFOLD_LIBRARIES_ROOT})
            file(GLOB archive ${root}/${package}_*.deb)
            set(query dpkg-deb --show "--showformat=\${Source} \${Version}" ${archive})
        endif()
        execute_process(COMMAND ${query} OUTPUT_VARIABLE source COMMAND_ERROR_IS_FATAL ANY)
        file(READ ${root}/usr/share/doc/${package}/copyright text)
        file(APPEND ${output}
            "\n==== ${name} (${licence}), from the source package ${source} ====\n\n${text}")
    endforeach()
endfunction()
