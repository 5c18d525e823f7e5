foreach(noun buffers translation)
    gradfold_test(test_wire_${noun} SOURCES test_${noun}.c LINKS wire core_rig)
endforeach()
