# Debian packages: `cmake --preset deb && cmake --build --preset deb` leaves them in
# build/deb/packages.
#
#   gradfoldd          the server, its systemd service and configuration
#   gradfoldctl        the tool for servers
#   libgradfold0       the library
#   libgradfold-dev    what building against it needs

option(GRADFOLD_SERVICE "Install the systemd service, for the Debian packages" OFF)
set(GRADFOLD_MAINTAINER "the gradfold authors <gradfold@localhost>" CACHE STRING
    "Maintainer of the Debian packages")
if(NOT GRADFOLD_SERVICE)
    return()
endif()

install(FILES deploy/systemd/gradfoldd.service DESTINATION /lib/systemd/system COMPONENT gradfoldd)
install(FILES deploy/systemd/gradfoldd@.service DESTINATION /lib/systemd/system COMPONENT gradfoldd)
install(FILES deploy/systemd/sysusers.conf DESTINATION /usr/lib/sysusers.d RENAME gradfoldd.conf
    COMPONENT gradfoldd)
install(FILES deploy/systemd/gradfoldd.conf DESTINATION /etc/gradfold COMPONENT gradfoldd)
install(FILES docs/deploy.md docs/security.md docs/monitoring.md docs/reference/commands.md
    docs/fault-tolerance.md docs/backups.md DESTINATION share/doc/gradfoldd COMPONENT gradfoldd)
install(FILES docs/reference/commands.md DESTINATION share/doc/gradfoldctl COMPONENT gradfoldctl)
install(FILES deploy/monitoring/prometheus.yml deploy/monitoring/alerts.yml
    deploy/monitoring/grafana/dashboard.json
    DESTINATION share/doc/gradfoldd/examples COMPONENT gradfoldd)

configure_file(deploy/packaging/debian/changelog.in ${CMAKE_BINARY_DIR}/changelog @ONLY)
execute_process(COMMAND gzip -9nf ${CMAKE_BINARY_DIR}/changelog COMMAND_ERROR_IS_FATAL ANY)

# The debug packages name their files by build ID, which not every GCC writes by default.
foreach(target gradfold_shared gradfoldd gradfoldctl)
    target_link_options(${target} PRIVATE -Wl,--build-id)
endforeach()

set(CPACK_GENERATOR DEB)
set(CPACK_PACKAGE_VENDOR "the gradfold authors")
set(CPACK_PACKAGE_CONTACT ${GRADFOLD_MAINTAINER})
set(CPACK_PACKAGE_DESCRIPTION_SUMMARY "") # each package has its own summary
set(CPACK_PACKAGE_DIRECTORY ${CMAKE_BINARY_DIR}/packages)
set(CPACK_PACKAGING_INSTALL_PREFIX /usr)
set(CPACK_SET_DESTDIR ON) # some files are installed outside /usr
set(CPACK_DEBIAN_DEBUGINFO_PACKAGE ON) # *-dbgsym_*.ddeb
set(CPACK_PRE_BUILD_SCRIPTS ${CMAKE_SOURCE_DIR}/deploy/packaging/debian/finish.cmake)
set(CPACK_INSTALL_DEFAULT_DIRECTORY_PERMISSIONS
    OWNER_READ OWNER_WRITE OWNER_EXECUTE GROUP_READ GROUP_EXECUTE WORLD_READ WORLD_EXECUTE)
set(CPACK_COMPONENTS_GROUPING IGNORE)
set(CPACK_DEB_COMPONENT_INSTALL ON)
set(CPACK_DEBIAN_FILE_NAME DEB-DEFAULT)
set(CPACK_DEBIAN_PACKAGE_SHLIBDEPS ON)
set(CPACK_DEBIAN_PACKAGE_SHLIBDEPS_PRIVATE_DIRS ${CMAKE_BINARY_DIR}/client)
set(CPACK_DEBIAN_PACKAGE_GENERATE_SHLIBS ON)
set(CPACK_DEBIAN_PACKAGE_PRIORITY optional)

# gradfold_package(COMPONENT NAME SECTION SUMMARY DESCRIPTION DEPENDS...)
function(gradfold_package component name section summary lines)
    string(TOUPPER ${component} key)
    set(CPACK_COMPONENTS_ALL ${CPACK_COMPONENTS_ALL} ${component} PARENT_SCOPE)
    set(CPACK_DEBIAN_${key}_PACKAGE_NAME ${name} PARENT_SCOPE)
    set(CPACK_DEBIAN_${key}_PACKAGE_SECTION ${section} PARENT_SCOPE)
    set(CPACK_DEBIAN_${key}_DESCRIPTION "${summary}\n${lines}" PARENT_SCOPE)
    string(REPLACE ";" ", " depends "${ARGN}")
    set(CPACK_DEBIAN_${key}_PACKAGE_DEPENDS "${depends}" PARENT_SCOPE)
    # Debian requires a copyright file and a changelog in every package.
    set(documents ${CMAKE_INSTALL_DATADIR}/doc/${name})
    set(copyright ${CMAKE_BINARY_DIR}/copyright-${name})
    file(COPY_FILE ${CMAKE_SOURCE_DIR}/deploy/packaging/debian/copyright ${copyright})
    if(name MATCHES "^gradfold(d|ctl)$") # only the programs contain the dashboard
        gradfold_notices(${copyright} all)
    endif()
    install(FILES ${copyright} DESTINATION ${documents} RENAME copyright COMPONENT ${component})
    install(FILES ${CMAKE_BINARY_DIR}/changelog.gz DESTINATION ${documents} COMPONENT ${component})
endfunction()

set(this "= ${PROJECT_VERSION}")
gradfold_package(gradfoldd gradfoldd net "parameter server for distributed training"
    "Workers push gradients, and the server returns their sum. The sum is exact:\n\
repeated pushes count once, and the order of the pushes changes no bit."
    "systemd | systemd-standalone-sysusers")
gradfold_package(library libgradfold0 libs "client library of the gradfold parameter server"
    "Programs that push gradients to gradfoldd use this library.")
gradfold_package(development libgradfold-dev libdevel "client library of gradfold (development)"
    "Headers, the static library, and files for pkg-config and CMake."
    "libgradfold0 (${this})" "libprotobuf-c-dev" "libssl-dev" "libzstd-dev" "libjansson-dev")
set(CPACK_DEBIAN_DEVELOPMENT_PACKAGE_RECOMMENDS "gradfoldd (${this})") # for gradfold::gradfoldd
gradfold_package(gradfoldctl gradfoldctl net "command-line tool of the gradfold parameter server"
    "Shows the state of jobs, deletes them, and makes tokens.")
set(CPACK_DEBIAN_GRADFOLDCTL_PACKAGE_SUGGESTS gradfoldd)

set(CPACK_DEBIAN_GRADFOLDD_PACKAGE_CONTROL_EXTRA
    ${CMAKE_SOURCE_DIR}/deploy/packaging/debian/conffiles
    ${CMAKE_SOURCE_DIR}/deploy/packaging/debian/postinst
    ${CMAKE_SOURCE_DIR}/deploy/packaging/debian/prerm
    ${CMAKE_SOURCE_DIR}/deploy/packaging/debian/postrm)
set(CPACK_DEBIAN_GRADFOLDD_PACKAGE_CONTROL_STRICT_PERMISSION ON)
# With strict permissions, CMake 4.4 would make this file executable, which Debian forbids.
configure_file(deploy/packaging/debian/triggers triggers COPYONLY NO_SOURCE_PERMISSIONS)
set(CPACK_DEBIAN_LIBRARY_PACKAGE_CONTROL_EXTRA ${CMAKE_BINARY_DIR}/triggers)

include(CPack)
