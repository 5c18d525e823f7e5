# PyTorch finds the backend through the entry points of pyproject.toml. This file writes them to
# BUILD/python, for installations without pip: the Debian package, and a source tree in PYTHONPATH.
set(GRADFOLD_DIST_INFO ${CMAKE_BINARY_DIR}/python/gradfold-${PROJECT_VERSION}.dist-info)

set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS pyproject.toml)
set(entry_point "^\"(.+)\"\\.gradfold = \"(.+)\"$")
file(STRINGS pyproject.toml entry_points REGEX "${entry_point}")
list(TRANSFORM entry_points REPLACE "${entry_point}" "[\\1]\ngradfold = \\2\n")
file(WRITE ${GRADFOLD_DIST_INFO}/entry_points.txt ${entry_points})
file(WRITE ${GRADFOLD_DIST_INFO}/METADATA
    "Metadata-Version: 2.1\nName: gradfold\nVersion: ${PROJECT_VERSION}\n")
