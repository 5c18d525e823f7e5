foreach(noun arena bulk_copy heap host_memory key_tree mapping must shape)
    gradfold_test(test_base_${noun} SOURCES test_${noun}.c LINKS gradfold_base gradfold_memory)
endforeach()
