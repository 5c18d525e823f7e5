gradfold_test(test_stories SOURCES test_stories.c stories.c stage.c tell.c LINKS core_rig)
target_compile_definitions(test_stories PRIVATE STORIES_FOLDER="${CMAKE_CURRENT_SOURCE_DIR}")
target_include_directories(test_stories PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
