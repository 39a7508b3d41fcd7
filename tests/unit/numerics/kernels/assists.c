/* Counts the instructions for which an Intel processor would need a microcode assist, on any x86-64 processor.
 *
 * With the denormal-operand and underflow exceptions unmasked, each instruction with a subnormal operand or a tiny
 * result raises SIGFPE. The handler counts it, and repeats it with the exceptions masked and the trap flag set. */
#define _GNU_SOURCE
#include <signal.h>
#include <ucontext.h>
#include <xmmintrin.h>

enum { MASKS = _MM_MASK_DENORM | _MM_MASK_UNDERFLOW, TRAP_FLAG = 0x100 };
static struct sigaction old_fault, old_trap;
static volatile long assists;

/* Additions, subtractions and comparisons need no assist. Everything else counts, including conversions. */
static int is_harmless(const unsigned char *code) {
    while (*code == 0x66 || *code == 0xF2 || *code == 0xF3 || (*code & 0xF0) == 0x40) code++;
    int map = *code == 0xC4 || *code == 0x62 ? code[1] & 7 : 1;
    int opcode = code[*code == 0xC5 ? 2 : *code == 0xC4 ? 3 : *code == 0x62 ? 4 : 1];
    return map == 1 && (opcode == 0x58 || opcode == 0x5C || opcode == 0xC2 || opcode == 0x2E || opcode == 0x2F);
}

static void handle(int number, siginfo_t *info, void *context) {
    mcontext_t *state = &((ucontext_t *)context)->uc_mcontext;
    if (number == SIGFPE) assists += !is_harmless((const unsigned char *)state->gregs[REG_RIP]);
    state->fpregs->mxcsr ^= MASKS;
    state->gregs[REG_EFL] ^= TRAP_FLAG;
}

void start(void) {
    struct sigaction action = {.sa_sigaction = handle, .sa_flags = SA_SIGINFO};
    sigaction(SIGFPE, &action, &old_fault);
    sigaction(SIGTRAP, &action, &old_trap);
    assists = 0;
    _mm_setcsr(_mm_getcsr() & ~MASKS);
}

long stop(void) {
    _mm_setcsr(_mm_getcsr() | MASKS);
    sigaction(SIGFPE, &old_fault, 0);
    sigaction(SIGTRAP, &old_trap, 0);
    return assists;
}
