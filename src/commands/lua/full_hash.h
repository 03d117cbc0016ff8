/*
 * Makes Lua hash every byte of a string, as Redis does. `build.rs` has lua.h include this file.
 *
 * Lua 5.1 samples about 32 bytes of a longer string. Strings that differ only in the other bytes collide, so a script
 * that reads many similar elements takes quadratic time. The hash also decides the order of `pairs`.
 *
 * lstring.c calls the distance between two samples `step`, and uses that name three times: in a declaration, and twice
 * in the loop. These macros leave the declaration unused, and give the loop a distance of 1.
 */
#ifdef lstring_c
#define STEP_USE_0 sampling_step
#define STEP_USE_1 1
#define STEP_USE_2 1
#define STEP_USE(number) STEP_USE_##number
#define STEP_USE_EXPANDED(counter) STEP_USE(counter)
#define step STEP_USE_EXPANDED(__COUNTER__)
#endif
