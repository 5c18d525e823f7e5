# Depends on no other part of the client, so both gradfoldctl and the library can link it.
gradfold_layer(safetensors
    SOURCES
        checkpoint_folder.c
        checkpoint_reader.c
        checkpoint_writer.c
        stored_array.c
        whole_file.c
    LINKS base PkgConfig::JANSSON
)
target_include_directories(safetensors PUBLIC ${public_headers})
target_include_directories(safetensors SYSTEM PRIVATE ${XXHASH_INCLUDE_DIRS})
