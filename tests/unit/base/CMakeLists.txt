foreach(noun arena bulk_copy heap mapping shape)
    gradfold_test(test_base_${noun} SOURCES test_${noun}.c LINKS base memory)
endforeach()
