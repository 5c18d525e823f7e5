add_subdirectory(backward)
add_subdirectory(conformance)

set(here ${CMAKE_CURRENT_SOURCE_DIR})
if(NOT GRADFOLD_SANITIZE)
    gradfold_suite(conformance all verification COMMAND ${here}/conformance/run ${CMAKE_BINARY_DIR}
        PROPERTIES ${alone} ${full_size})
    gradfold_suite(proof_sample all verification
        COMMAND ${here}/proof/run --build ${builds}/proof server/core/rounds/slots.c)
    gradfold_suite(proof all verification COMMAND ${here}/proof/run --build ${builds}/proof
        PROPERTIES ${alone} ${full_size})
    gradfold_suite(proof_mutation all verification
        COMMAND ${here}/proof/breaks --quick --build ${builds}/proof
        PROPERTIES ${alone} ${full_size})
    gradfold_suite(coverage all verification COMMAND ${here}/coverage/run --build ${builds}/coverage
        PROPERTIES ${alone} ${full_size})
elseif(GRADFOLD_SANITIZE MATCHES "address")
    gradfold_suite(conformance all verification COMMAND ${here}/conformance/run ${CMAKE_BINARY_DIR}
        PROPERTIES ${alone})
endif()
