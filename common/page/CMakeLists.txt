add_compile_options(-fno-lto) # page.c names its files in assembler

gradfold_layer(page SOURCES page.c LINKS PkgConfig::MICROHTTPD)

# The web page: compressed here, and put into the program by page.c.
find_file(DYGRAPH_JS dygraph.min.js PATHS /usr/share/javascript/dygraphs NO_DEFAULT_PATH REQUIRED)
find_program(GZIP gzip REQUIRED)
set(page_folder ${CMAKE_CURRENT_BINARY_DIR}/files)
file(MAKE_DIRECTORY ${page_folder})
set(sources index.html page.css page.js icon.svg ${DYGRAPH_JS})
foreach(source IN LISTS sources)
    get_filename_component(source ${source} ABSOLUTE)
    get_filename_component(name ${source} NAME)
    string(REPLACE .min.js .js name ${name})
    add_custom_command(OUTPUT ${page_folder}/${name}.gz
        COMMAND ${GZIP} -9nc ${source} > ${page_folder}/${name}.gz
        DEPENDS ${source} VERBATIM)
    list(APPEND compressed ${page_folder}/${name}.gz)
endforeach()
set_source_files_properties(page.c PROPERTIES
    COMPILE_DEFINITIONS "PAGE_FOLDER=\"${page_folder}\""
    OBJECT_DEPENDS "${compressed}")
