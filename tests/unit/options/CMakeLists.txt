gradfold_test(test_command_line SOURCES test_command_line.c LINKS base)
gradfold_test(test_options SOURCES test_options.c fixture.c LINKS options)
gradfold_test(test_options_refused SOURCES test_options_refused.c fixture.c LINKS options)
gradfold_test(test_options_documented SOURCES test_options_documented.c LINKS options)
target_compile_definitions(test_options_documented PRIVATE
    MANUAL="${PROJECT_SOURCE_DIR}/deploy/man/gradfoldd.8")
