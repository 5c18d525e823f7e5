gradfold_test(test_crowd SOURCES test_crowd.c LINKS crowd)
