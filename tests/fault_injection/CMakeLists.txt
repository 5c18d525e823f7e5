foreach(area faults delays chaos kill power)
    add_subdirectory(${area})
endforeach()
