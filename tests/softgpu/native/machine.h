/* The interface between the device (C++) and a kernel that was translated from PTX (C). */
#pragma once
#include <stdint.h>

typedef uint8_t u8;
typedef uint16_t u16;
typedef uint32_t u32;
typedef uint64_t u64;
typedef int8_t s8;
typedef int16_t s16;
typedef int32_t s32;
typedef int64_t s64;

/* What the running thread of a kernel can read and do. */
typedef struct {
    u32 tid[3], ntid[3], ctaid[3], nctaid[3], lane; /* PTX's special registers */
    u64 clock;
    char *shared;
    void *(*at)(u64 address, u64 bytes, int write); /* Check an access, and return its host address. */
    u32 (*barrier)(u32 vote);                       /* Wait for the thread block, and count its votes. */
    const u32 *(*exchange)(u32 value);              /* Wait for the warp, and return the value of each lane. */
    void (*trap)(int error);                        /* End the kernel with a CUDA error. */
} Machine;

typedef struct {
    const char *name;
    void (*run)(char **parameters);
    int cooperates; /* whether its threads wait for each other */
    int parameter_count;
    const int *parameter_sizes;
} Kernel;
