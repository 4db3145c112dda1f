//! Interprets the text of a GPU kernel: the part of PTX that the fabric's kernel uses. The threads of a group run one after
//! the other, from barrier to barrier.
//!
//! *Source*: PTX ISA 7.0, chapters 5 (state spaces) and 9 (instructions).

use std::collections::HashMap;
use std::ops::Range;
use std::ptr;

use super::Memories;
use super::streams::{Accesses, merge};
use crate::KernelWork;

/// The registers of a thread. Numbers, parameters and the addresses of shared variables have registers too.
type Registers = [u64; 256];

/// The first registers. The one that is always 1 is the condition of statements without one.
const FIXED_REGISTERS: [&str; 4] = ["0", "1", "%tid.x", "%ctaid.x"];
const LOW: u64 = 0xffff_ffff;

/// A kernel, translated to instructions with numbered registers.
pub(crate) struct Program {
    pub(crate) name: String,
    /// The register and the length in bytes of each parameter.
    pub(crate) parameters: Vec<(u8, usize)>,
    instructions: Vec<Instruction>,
    registers: Box<Registers>,
    shared_bytes: usize,
}

#[derive(Clone, Copy)]
struct Instruction {
    opcode: Opcode,
    /// The instruction is executed if this register has this value.
    condition: (u8, u64),
    /// In the order of the text, but an address comes first, as its base and its offset.
    operands: [u8; 6],
}

#[derive(Clone, Copy)]
enum Opcode {
    /// Assigns a function of three operands.
    Compute(fn(u64, u64, u64) -> u64),
    Load(Transfer),
    Store(Transfer),
    XorShared,
    Branch(usize),
    Barrier,
    Return,
}

/// The shape of a load or a store.
#[derive(Clone, Copy)]
struct Transfer {
    is_shared: bool,
    element_bytes: usize,
    element_count: usize,
}

/// The memory of one group of threads.
struct GroupMemory<'a> {
    memories: &'a Memories,
    device: usize,
    shared: Vec<u8>,
    /// The addresses around the last read and the last write, which need no further check.
    checked: [Range<u64>; 2],
    accesses: Accesses,
    /// Stores of 16 bytes have a wrong one.
    is_misplacing: bool,
}

impl Program {
    /// Parses the text of a kernel.
    ///
    /// # Panics
    /// If the text has another form than the fabric's kernel, or an unsupported instruction.
    pub(crate) fn parse(text: &str) -> Self {
        let text =
            text.lines().map(|line| line.split("//").next().unwrap_or("")).collect::<Vec<_>>().join(" ");
        let (head, body) = text.split_once('{').expect("a program has a body");
        let (name, declared) =
            head.split_once(".entry").and_then(|(_, head)| head.split_once('(')).expect("an entry");
        let mut names: Vec<String> = FIXED_REGISTERS.map(str::to_owned).into();
        let declared = declared.split_once(')').expect("the parameters end").0.split(',');
        let declare = |declaration: &str| {
            let (kind, name) =
                declaration.trim().rsplit_once(' ').expect("a parameter has a type and a name");
            (register(&mut names, name), width(kind))
        };
        let parameters = declared.map(declare).collect();
        let (mut registers, mut shared_bytes) = (Box::new([0; 256]), 0_usize);
        let (mut labels, mut statements) = (HashMap::new(), Vec::new());
        for statement in body.trim_end().trim_end_matches('}').split(';') {
            let (before, statement) = statement.rsplit_once(':').unwrap_or(("", statement));
            labels.extend(before.split(':').map(|label| (label.trim(), statements.len())));
            match statement.trim() {
                variable if variable.starts_with(".shared") => {
                    let (name, len) =
                        variable.rsplit(' ').next().and_then(|name| name.split_once('[')).expect("an array");
                    registers[usize::from(register(&mut names, name))] = shared_bytes as u64;
                    shared_bytes +=
                        len.trim_end_matches(']').parse::<usize>().expect("a length").next_multiple_of(16);
                }
                statement if !statement.is_empty() && !statement.starts_with(".reg") => {
                    statements.push(statement);
                }
                _ => {}
            }
        }
        let instructions =
            statements.iter().map(|text| Instruction::parse(text, &mut names, &labels)).collect();
        for (name, value) in names.iter().zip(registers.iter_mut()) {
            let number = name
                .strip_prefix("0x")
                .map_or_else(|| name.parse(), |digits| u64::from_str_radix(digits, 16));
            *value = number.unwrap_or(*value);
        }
        Self { name: name.trim().to_owned(), parameters, instructions, registers, shared_bytes }
    }

    /// Runs `groups` groups of `threads` threads each.
    ///
    /// # Panics
    /// If a thread accesses memory that is not allocated, or at an unaligned address.
    pub(crate) fn run(
        &self,
        groups: u32,
        threads: u32,
        parameters: &[u64],
        memories: &Memories,
        device: usize,
        is_misplacing: bool,
    ) -> (KernelWork, Accesses) {
        let (mut start, mut all, mut busiest) = (*self.registers, Accesses::default(), KernelWork::default());
        self.parameters.iter().zip(parameters).for_each(|((at, _), value)| start[usize::from(*at)] = *value);
        for group in 0..groups {
            // Shared memory starts with arbitrary content.
            let (shared, checked) = (vec![0xa5; self.shared_bytes], [0..0, 0..0]);
            let mut memory = GroupMemory {
                memories,
                device,
                shared,
                checked,
                accesses: Accesses::default(),
                is_misplacing,
            };
            let mut running: Vec<_> = (0..threads)
                .map(|thread| {
                    (start[2], start[3]) = (thread.into(), group.into());
                    (0, start, KernelWork::default())
                })
                .collect();
            while !running.is_empty() {
                running.retain_mut(|(next, registers, work)| {
                    let is_at_barrier = self.run_thread(next, registers, work, &mut memory);
                    busiest = if work.instructions > busiest.instructions { *work } else { busiest };
                    is_at_barrier
                });
            }
            for (all, mut own) in
                [(&mut all.reads, memory.accesses.reads), (&mut all.writes, memory.accesses.writes)]
            {
                merge(&mut own);
                all.append(&mut own);
            }
        }
        [&mut all.reads, &mut all.writes].into_iter().for_each(merge);
        (KernelWork { threads: u64::from(groups * threads), ..busiest }, all)
    }

    /// Runs a thread until its next barrier, and returns true, or until its end.
    fn run_thread(
        &self,
        next: &mut usize,
        registers: &mut Registers,
        work: &mut KernelWork,
        memory: &mut GroupMemory<'_>,
    ) -> bool {
        loop {
            let Instruction { opcode, condition, operands } = &self.instructions[*next];
            (*next, work.instructions) = (*next + 1, work.instructions + 1);
            if registers[usize::from(condition.0)] != condition.1 {
                continue;
            }
            let value = |index: usize| registers[usize::from(operands[index])];
            match *opcode {
                Opcode::Compute(function) => {
                    registers[usize::from(operands[0])] = function(value(1), value(2), value(3));
                }
                Opcode::Load(transfer) => {
                    *if transfer.is_shared { &mut work.shared_loads } else { &mut work.global_loads } += 1;
                    let bytes = memory.bytes(value(0) + value(1), transfer, false);
                    for (element, register) in bytes.chunks_exact(transfer.element_bytes).zip(&operands[2..])
                    {
                        registers[usize::from(*register)] =
                            element.iter().rev().fold(0, |n, byte| (n << 8) | u64::from(*byte));
                    }
                }
                Opcode::Store(transfer) => {
                    let is_wrong = memory.is_misplacing && !transfer.is_shared && transfer.element_count == 4;
                    let bytes = memory.bytes(value(0) + value(1), transfer, true);
                    for (at, element) in bytes.chunks_exact_mut(transfer.element_bytes).enumerate() {
                        element.copy_from_slice(&value(2 + at).to_le_bytes()[..transfer.element_bytes]);
                    }
                    bytes[0] ^= u8::from(is_wrong);
                }
                Opcode::XorShared => {
                    let word = memory.bytes(value(0) + value(1), Transfer::of("red.shared.b32"), true);
                    word.iter_mut().zip(value(2).to_le_bytes()).for_each(|(byte, other)| *byte ^= other);
                }
                Opcode::Branch(target) => *next = target,
                Opcode::Barrier => return true,
                Opcode::Return => return false,
            }
        }
    }
}

impl GroupMemory<'_> {
    #[inline(always)]
    fn bytes(&mut self, address: u64, transfer: Transfer, is_write: bool) -> &mut [u8] {
        let len = transfer.element_bytes * transfer.element_count;
        assert!(address & (len as u64 - 1) == 0, "a kernel accesses the unaligned address {address:#x}");
        if transfer.is_shared {
            return &mut self.shared[address as usize..][..len];
        }
        let (checked, range) = (&mut self.checked[usize::from(is_write)], address..address + len as u64);
        if !checked.contains(&address) {
            *checked = self.memories.accessible(self.device, address, is_write);
        }
        assert!(range.end <= checked.end, "a kernel accesses memory beyond the end of an allocation");
        if is_write { &mut self.accesses.writes } else { &mut self.accesses.reads }.push(range);
        // SAFETY: `from_raw_parts_mut` needs valid memory without another reference. The range was checked above, loads do
        // not write to it, and one instruction runs at a time.
        unsafe { std::slice::from_raw_parts_mut(ptr::with_exposed_provenance_mut(address as usize), len) }
    }
}

impl Instruction {
    /// Parses a statement such as `@!%p bra done` or `ld.global.v2.u32 {%start, %end}, [%entry+8]`.
    fn parse(text: &str, names: &mut Vec<String>, labels: &HashMap<&str, usize>) -> Self {
        let (guard, text) =
            text.strip_prefix('@').and_then(|text| text.split_once(' ')).unwrap_or(("1", text));
        let condition = (register(names, guard.trim_start_matches('!')), u64::from(!guard.starts_with('!')));
        let (name, rest) = text.split_once(' ').unwrap_or((text, ""));
        let mut arguments: Vec<&str> =
            rest.split(',').map(|argument| argument.trim_matches([' ', '{', '}'])).collect();
        let opcode = match name {
            "bra" => Opcode::Branch(labels[arguments.remove(0)]),
            "bar.sync" => Opcode::Barrier,
            "ret" => Opcode::Return,
            "red.shared.xor.b32" => Opcode::XorShared,
            _ if name.starts_with("ld.param.") => Opcode::Compute(|a, _, _| a),
            _ if name.starts_with("ld.") => Opcode::Load(Transfer::of(name)),
            _ if name.starts_with("st.") => Opcode::Store(Transfer::of(name)),
            _ => Opcode::Compute(function(name)),
        };
        let address = arguments.iter().position(|argument| argument.starts_with('['));
        if let Some(at) = address.filter(|_| !matches!(opcode, Opcode::Compute(_))) {
            let address = arguments.remove(at).trim_matches(['[', ']']);
            arguments.splice(0..0, <[&str; 2]>::from(address.split_once('+').unwrap_or((address, "0"))));
        }
        let mut operands = [0; 6];
        for (operand, argument) in operands.iter_mut().zip(arguments) {
            *operand = register(names, argument.trim_matches(['[', ']']));
        }
        Self { opcode, condition, operands }
    }
}

impl Transfer {
    /// Returns the shape of an instruction such as `ld.global.v4.u32`.
    fn of(name: &str) -> Self {
        let element_count =
            [2, 4].into_iter().find(|count| name.contains(&format!(".v{count}."))).unwrap_or(1);
        Self { is_shared: name.contains(".shared."), element_bytes: width(name), element_count }
    }
}

/// Returns the meaning of an instruction that assigns a register. Registers of 32 bits have zeros in their upper half.
fn function(name: &str) -> fn(u64, u64, u64) -> u64 {
    match name {
        "mov.u32" | "mov.u64" | "cvt.u64.u32" => |a, _, _| a,
        "add.u32" => |a, b, _| (a + b) & LOW,
        "add.u64" => |a, b, _| a.wrapping_add(b),
        "sub.u32" => |a, b, _| a.wrapping_sub(b) & LOW,
        "min.u32" => |a, b, _| a.min(b),
        "mad.lo.u32" => |a, b, c| a.wrapping_mul(b).wrapping_add(c) & LOW,
        "mad.wide.u32" => |a, b, c| a.wrapping_mul(b).wrapping_add(c),
        "and.b32" | "and.b64" => |a, b, _| a & b,
        "xor.b32" => |a, b, _| a ^ b,
        "shl.b32" => |a, b, _| (a << b) & LOW,
        "shr.u32" => |a, b, _| a >> b,
        "shf.r.wrap.b32" => |low, high, bits| (((high << 32) | low) >> (bits & 31)) & LOW,
        "bfe.u32" => |a, first, bits| (a >> first) & ((1 << bits) - 1),
        "setp.eq.u32" | "setp.eq.u64" => |a, b, _| u64::from(a == b),
        "setp.ne.u32" | "setp.ne.u64" => |a, b, _| u64::from(a != b),
        "setp.lt.u32" => |a, b, _| u64::from(a < b),
        "setp.ge.u32" => |a, b, _| u64::from(a >= b),
        "selp.b64" => |a, b, is_first| if is_first == 1 { a } else { b },
        other => panic!("the fake CUDA driver does not support {other}"),
    }
}

/// Returns the register of a name, and assigns one if the name is new.
fn register(names: &mut Vec<String>, name: &str) -> u8 {
    let index = names.iter().position(|known| known == name).unwrap_or_else(|| {
        names.push(name.to_owned());
        names.len() - 1
    });
    u8::try_from(index).expect("a kernel has at most 256 registers and numbers")
}

/// Returns the length in bytes of the type with which a name such as `ld.global.u32` ends.
fn width(name: &str) -> usize {
    name.rsplit(['u', 'b']).next().and_then(|bits| bits.parse::<usize>().ok()).expect("it ends with a type")
        / 8
}
