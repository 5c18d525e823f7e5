# PyTorch finds the backend, and pytest the fixture, through the entry points of pyproject.toml. This
# file writes them to BUILD/python, for a source tree in PYTHONPATH.
set(dist_info ${CMAKE_BINARY_DIR}/python/gradfold-${PROJECT_VERSION}.dist-info)

set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS pyproject.toml)
set(entry_point "^\"(.+)\"\\.gradfold = \"(.+)\"$")
file(STRINGS pyproject.toml entry_points REGEX "${entry_point}")
list(TRANSFORM entry_points REPLACE "${entry_point}" "[\\1]\ngradfold = \\2\n")
file(WRITE ${dist_info}/entry_points.txt ${entry_points})
file(WRITE ${dist_info}/METADATA
    "Metadata-Version: 2.1\nName: gradfold\nVersion: ${PROJECT_VERSION}\n")

# The console script of [project.scripts], as pip writes it.
set(script "^gradfold = \"(.+):(.+)\"$")
file(STRINGS pyproject.toml line REGEX "${script}")
string(REGEX REPLACE "${script}" "from \\1 import \\2\n\nsys.exit(\\2())" call "${line}")
file(GENERATE OUTPUT ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/gradfold
    CONTENT "#!/usr/bin/env python3\nimport sys\n\n${call}\n" FILE_PERMISSIONS
    OWNER_READ OWNER_WRITE OWNER_EXECUTE GROUP_READ GROUP_EXECUTE WORLD_READ WORLD_EXECUTE)
