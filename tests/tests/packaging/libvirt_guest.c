// The guest of libvirt.sh. The BIOS boots it from a virtio disk, to which it then writes numbered records forever.
//
// Record N goes to slot N % SLOTS. Each record is verified just before it is overwritten, so a lost write is found
// within SLOTS records. The odd slots are at the end of the disk, and move when it grows. The serial port shows:
//
//     found NUMBER SECTORS        after the boot: the newest record on the disk, and the size of the disk
//     flushed NUMBER SECTORS      a record is durable
//     failed to ... NUMBER SECTORS        and then the guest stops
//
// It needs little CPU time under two layers of emulation, because it halts until the next timer interrupt after each
// request. It stays in real mode, where the BIOS handles that interrupt, and so must fit in the first 64 KiB.

#include <stdint.h>

// The boot sector loads the following 16 sectors. The stack and the zeroed variables have pages of their own, because
// QEMU is slow to write to a page that has code.
__asm__(".section .boot, \"ax\"\n"
        "    xor %ax, %ax\n"
        "    mov %ax, %ds\n"
        "    mov %ax, %es\n"
        "    mov %ax, %ss\n"
        "    mov $0x7000, %esp\n"
        "    mov $0x7e00, %di\n"
        "    mov $0x8200, %cx\n"
        "    cld\n"
        "    rep stosb\n"
        "    mov $0x0210, %ax\n"
        "    mov $0x7e00, %bx\n"
        "    mov $2, %cx\n"
        "    xor %dh, %dh\n"
        "    int $0x13\n"
        "    sti\n"
        "    ljmp $0, $run\n"
        "    .org 510\n"
        "    .word 0xaa55\n"
        ".text\n");

enum {
    // libvirt.sh knows this layout. A slot is a 4 KiB block, whose first sector stays unwritten, so that each write is
    // smaller than a block of Ashlar.
    SLOTS = 16,
    SLOT_SECTORS = 8,
    FIRST_SLOT_SECTOR = 2048,
    RECORD_BYTES = 7 * 512,
    // A record repeats a line with its number.
    LINE_BYTES = 16,
    LINE_WORDS = LINE_BYTES / 4,

    SERIAL_PORT = 0x3f8,
    PCI_ADDRESS_PORT = 0xcf8,
    PCI_DATA_PORT = 0xcfc,
    PCI_VIRTIO_BLOCK = 0x10011af4,

    // Registers of a legacy device (Virtio 1.1 §4.1.4.8).
    DRIVER_FEATURES = 4,
    QUEUE_PAGE = 8,
    QUEUE_SIZE = 12,
    QUEUE_NOTIFY = 16,
    DEVICE_STATUS = 18,
    CAPACITY = 20,

    // Virtio 1.1 §2.1, §2.6 and §5.2.
    STATUS_DRIVER = 3,
    STATUS_READY = 7,
    FEATURE_FLUSH = 1 << 9,
    HAS_NEXT = 1,
    DEVICE_WRITES = 2,
    NO_INTERRUPT = 1,
    READ = 0,
    WRITE = 1,
    FLUSH = 4,
    // QEMU's default, which a legacy driver cannot change.
    QUEUE_ENTRIES = 256,
};

struct descriptor {
    uint64_t address;
    uint32_t bytes;
    uint16_t flags;
    uint16_t next;
};

// Every request starts at descriptor 0, so the entries of the available ring stay zero.
static volatile struct {
    struct descriptor descriptors[QUEUE_ENTRIES];
    uint16_t available_flags;
    uint16_t available_index;
    _Alignas(4096) uint16_t used_flags;
    uint16_t used_index;
} queue;

static uint16_t device_port;
static volatile union {
    char bytes[RECORD_BYTES];
    uint32_t words[RECORD_BYTES / 4];
} record;
// The record that each slot has, or 0, and where it was written.
static uint32_t slot_number[SLOTS];
static uint32_t slot_sector[SLOTS];

static void out8(uint16_t port, uint8_t value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port)); }
static void out16(uint16_t port, uint16_t value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port)); }
static void out32(uint16_t port, uint32_t value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port)); }

static uint32_t in32(uint16_t port) {
    uint32_t value;
    __asm__ volatile("in %1, %0" : "=a"(value) : "d"(port));
    return value;
}

// Waits for the timer, and flushes the TLB by toggling CR4.PGE. Without KVM, a live migration in QEMU 7.2 misses the
// writes to a page that stays in the TLB, and resumes the guest with outdated memory.
static void halt(void) {
    __asm__ volatile("hlt; mov %%cr4, %%eax; xor $0x80, %%eax; mov %%eax, %%cr4" : : : "eax", "cc");
}

static uint32_t disk_sectors(void) { return in32(device_port + CAPACITY); }

static void print_number(uint32_t number) {
    if (number >= 10) {
        print_number(number / 10);
    }
    out8(SERIAL_PORT, '0' + number % 10);
}

static void report(const char *text, uint32_t number) {
    while (*text) {
        out8(SERIAL_PORT, *text++);
    }
    out8(SERIAL_PORT, ' ');
    print_number(number);
    out8(SERIAL_PORT, ' ');
    print_number(disk_sectors());
    out8(SERIAL_PORT, '\n');
}

static void require(int condition, const char *failure, uint32_t number) {
    if (!condition) {
        report(failure, number);
        for (;;) {
            halt();
        }
    }
}

static uint32_t read_pci(uint32_t device, uint32_t offset) {
    out32(PCI_ADDRESS_PORT, 1u << 31 | device << 11 | offset);
    return in32(PCI_DATA_PORT);
}

// The BIOS has assigned the ports and enabled DMA.
static void open_disk(void) {
    for (uint32_t device = 0; device < 32; device++) {
        if (read_pci(device, 0) == PCI_VIRTIO_BLOCK) {
            device_port = read_pci(device, 0x10) & ~3;
        }
    }
    require(device_port != 0, "failed to find the disk", 0);
    out8(device_port + DEVICE_STATUS, 0);
    out8(device_port + DEVICE_STATUS, STATUS_DRIVER);
    out32(device_port + DRIVER_FEATURES, FEATURE_FLUSH);
    require((uint16_t)in32(device_port + QUEUE_SIZE) == QUEUE_ENTRIES, "failed to set up the queue", 0);
    queue.available_flags = NO_INTERRUPT;
    out32(device_port + QUEUE_PAGE, (uintptr_t)&queue / 4096);
    out8(device_port + DEVICE_STATUS, STATUS_READY);
}

// Reads or writes `record`, or flushes.
static void request(uint32_t type, uint32_t sector) {
    volatile uint32_t header[4] = {type, 0, sector, 0};
    volatile uint8_t status = 0xff;
    uint16_t direction = type == READ ? DEVICE_WRITES : 0;
    queue.descriptors[0] = (struct descriptor){(uintptr_t)header, sizeof header, HAS_NEXT, type == FLUSH ? 2 : 1};
    queue.descriptors[1] = (struct descriptor){(uintptr_t)&record, sizeof record, HAS_NEXT | direction, 2};
    queue.descriptors[2] = (struct descriptor){(uintptr_t)&status, sizeof status, DEVICE_WRITES, 0};
    queue.available_index++;
    out16(device_port + QUEUE_NOTIFY, 0);
    do {
        halt();
    } while (queue.used_index != queue.available_index);
    require(status == 0, "failed to access sector", sector);
}

static uint32_t current_sector(uint32_t slot) {
    uint32_t first = slot % 2 ? disk_sectors() - SLOTS * SLOT_SECTORS : FIRST_SLOT_SECTOR;
    return first + slot * SLOT_SECTORS + 1;
}

// Returns the number of the record, or 0 if the slot is blank.
static uint32_t read_record(uint32_t sector) {
    uint32_t number = 0;
    request(READ, sector);
    for (int index = 0; index < LINE_BYTES - 1; index++) {
        number = number * 10 + (record.bytes[index] & 0xf);
    }
    uint32_t difference = 0;
    for (int index = LINE_WORDS; index < RECORD_BYTES / 4; index++) {
        difference |= record.words[index] ^ record.words[index - LINE_WORDS];
    }
    require(difference == 0, "failed to parse sector", sector);
    return number;
}

static void write_record(uint32_t sector, uint32_t number) {
    record.bytes[LINE_BYTES - 1] = '\n';
    for (int index = LINE_BYTES - 2; index >= 0; index--) {
        record.bytes[index] = '0' + number % 10;
        number /= 10;
    }
    for (int index = LINE_WORDS; index < RECORD_BYTES / 4; index++) {
        record.words[index] = record.words[index - LINE_WORDS];
    }
    request(WRITE, sector);
    request(FLUSH, 0);
}

// Returns the number of the newest record. The other slots must have the records before it.
static uint32_t recover(void) {
    uint32_t newest = 0;
    for (uint32_t slot = 0; slot < SLOTS; slot++) {
        slot_sector[slot] = current_sector(slot);
        slot_number[slot] = read_record(slot_sector[slot]);
        if (slot_number[slot] > newest) {
            newest = slot_number[slot];
        }
    }
    for (uint32_t number = newest; number > 0 && number + SLOTS > newest; number--) {
        require(slot_number[number % SLOTS] == number, "failed to recover record", number);
    }
    return newest;
}

void run(void) {
    open_disk();
    uint32_t number = recover();
    report("found", number);
    for (;;) {
        number++;
        uint32_t slot = number % SLOTS;
        require(read_record(slot_sector[slot]) == slot_number[slot], "failed to verify record", slot_number[slot]);
        slot_sector[slot] = current_sector(slot);
        slot_number[slot] = number;
        write_record(slot_sector[slot], number);
        report("flushed", number);
    }
}
