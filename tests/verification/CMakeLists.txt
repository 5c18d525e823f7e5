add_subdirectory(backward)
add_subdirectory(conformance)
