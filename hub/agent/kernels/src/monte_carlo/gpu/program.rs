//! Writes a shard's program: its model, traced from the Rust code, followed by `statistics.cl`.
//!
//! The model becomes the C function `evaluate`, which computes two consecutive samples, because they share their
//! Philox blocks. A *lane* is one evaluation of the model. Lanes 0 and 1 are those two samples and, with antithetic
//! sampling, lanes 2 and 3 are their mirror images.

use super::layout;
use crate::gpu::trace::{Tape, Traced};
use crate::monte_carlo::draws::Distribution;
use crate::monte_carlo::evaluator::antithetic_mean;
use crate::monte_carlo::expression::step_or_decline;
use crate::monte_carlo::formula::Formula;
use crate::monte_carlo::walk::Walk;
use crate::random::Generator;
use crate::real::{Real, Word};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_adapters::monte_carlo::expr::Op;
use forge_adapters::monte_carlo::payload::Payload;

const PRELUDE: &str = r#"#pragma OPENCL EXTENSION cl_khr_fp64 : enable
#pragma OPENCL EXTENSION cl_khr_int64_base_atomics : enable
#pragma OPENCL EXTENSION cl_khr_int64_extended_atomics : enable
#pragma OPENCL FP_CONTRACT OFF
#define INLINE static inline __attribute__((always_inline))
#define CALLED static __attribute__((noinline))
#define EACH_LANE _Pragma("unroll") for (int n = 0; n < LANES; n++)
typedef struct { ulong words[PARAMETER_WORDS]; } Parameters;"#;

/// The most random variables and transcendental functions that an expression may have for them to be inlined. Beyond
/// that they are called, because compiling would take minutes.
const INLINED_MAX: usize = 48;

/// The program that computes a shard on a GPU. Shards of one job have the same program.
#[derive(Clone, Debug)]
pub struct Program {
    pub source: String,
    /// The words of a launch's parameters that follow the [header](layout::HEADER_WORDS).
    pub(super) parameters: Vec<u64>,
}

/// Writes a [`Program`]. Call either [`ProgramWriter::walk`] or [`ProgramWriter::formula`], once.
#[derive(Debug)]
pub struct ProgramWriter {
    tape: Tape,
    generator: Generator,
    antithetic: bool,
}

fn draw_function(distribution: Distribution) -> &'static str {
    match distribution {
        Distribution::Uniform => "draw_uniforms",
        Distribution::Normal => "draw_normals",
    }
}

fn is_transcendental(op: Op) -> bool {
    matches!(op, Op::Exp | Op::Ln | Op::Sin | Op::Cos | Op::Tanh | Op::Pow)
}

impl ProgramWriter {
    pub(crate) fn new(generator: Generator, payload: &Payload) -> ProgramWriter {
        let tape = Tape::new(layout::HEADER_WORDS);
        let options = [
            ("LANES", if payload.antithetic { 4 } else { 2 }),
            ("HAS_HISTOGRAM", payload.edges.is_some().into()),
            ("HAS_SKETCH", payload.sketch.into()),
            ("HAS_TAILS", (payload.tail_lengths != [0; 2]).into()),
        ];
        for (name, value) in options.iter().chain(layout::DEFINITIONS) {
            tape.line(&format!("#define {name} {value}"));
        }
        tape.line(PRELUDE);
        ProgramWriter { tape, generator, antithetic: payload.antithetic }
    }

    pub(crate) fn finish(self) -> Program {
        self.tape.line(include_str!("statistics.cl"));
        let (source, parameters) = self.tape.finish();
        Program { source, parameters }
    }

    /// Writes a model that has a fixed formula.
    pub(crate) fn walk<const D: usize, W: Walk<D>>(&self, walk: &W) {
        let tape = &self.tape;
        let read_state = || [0, 1].map(|part| tape.read::<f64>(&format!("states[{part}][n]")));
        let write_state = |state: [Traced<'_, f64>; 2]| {
            tape.write("states[0][n]", state[0]);
            tape.write("states[1][n]", state[1]);
        };
        self.write_draw_functions("INLINE");
        self.begin_evaluate();
        tape.line(&format!("double states[2][LANES], drawn[{D}][LANES];"));
        self.each_lane(|| write_state(walk.start().map(Real::parameter)));

        let steps: Traced<'_, u64> = if walk.steps() == 1 { 1.into() } else { Word::parameter(walk.steps().into()) };
        tape.line(&format!("for (uint step = 0; step < (uint){}; step++) {{", tape.print(steps)));
        for (i, draw) in W::DRAWS.iter().enumerate() {
            let [first, second] = [0, 1].map(|step| draw.distribution.position(draw.variable(step)));
            let function = draw_function(draw.distribution);
            tape.line(&format!("{function}(p, pair + {first}UL + step * {}UL, drawn[{i}]);", second - first));
        }
        self.each_lane(|| {
            let draws = core::array::from_fn(|i| tape.read(&format!("drawn[{i}][n]")));
            write_state(walk.step(read_state(), draws));
        });
        tape.line("}");
        self.each_lane(|| tape.write("values[n]", walk.value(read_state())));
        self.end_evaluate();
    }

    /// Writes a model that is an expression. Its stack machine is unrolled, so the stack ends up in registers.
    pub(crate) fn formula(&self, formula: &Formula) {
        let tape = &self.tape;
        let program = formula.program();
        let costly_count = formula.variables.len() + program.ops().iter().filter(|op| is_transcendental(**op)).count();
        let linkage = if costly_count <= INLINED_MAX { "INLINE" } else { "CALLED" };
        self.write_draw_functions(linkage);
        let mut functions = Vec::new();
        for op in program.ops().iter().filter(|op| op.arity() > 0) {
            if !functions.contains(op) {
                self.write_operation(*op, functions.len(), if is_transcendental(*op) { linkage } else { "INLINE" });
                functions.push(*op);
            }
        }

        self.begin_evaluate();
        tape.line(&format!("double stack[{}][LANES];", program.stack()));
        let mut drawn_count = 0;
        let mut height = 0;
        for op in program.ops() {
            // The result replaces the first operand.
            let place = height - op.arity();
            height = place + 1;
            let value = match *op {
                Op::Constant(number) => tape.print::<f64>(Real::parameter(number)),
                Op::Variable(index) => {
                    // Variables are numbered in the order of their first use, which is where each is drawn.
                    if usize::from(index) == drawn_count {
                        self.draw_input(formula, drawn_count);
                        drawn_count += 1;
                    }
                    format!("input{index}[n]")
                }
                _ => {
                    let function = functions.iter().position(|known| known == op).expect("it was written above");
                    let [x, y, z] = [0, 1, 2].map(|operand| place + operand.min(op.arity() - 1));
                    format!("operation{function}(stack[{x}][n], stack[{y}][n], stack[{z}][n], &declined[n % 2])")
                }
            };
            tape.line(&format!("EACH_LANE stack[{place}][n] = {value};"));
        }
        self.each_lane(|| tape.write("values[n]", formula.value(tape.read("stack[0][n]"))));
        self.end_evaluate();
    }

    fn draw_input(&self, formula: &Formula, index: usize) {
        let tape = &self.tape;
        let input = formula.variables[index];
        let position = input.distribution.position(input.index);
        tape.line(&format!("double input{index}[LANES];"));
        tape.line(&format!("{}(p, pair + {position}UL, input{index});", draw_function(input.distribution)));
        let lane = format!("input{index}[n]");
        self.each_lane(|| tape.write(&lane, input.value(tape.read(&lane))));
    }

    /// Writes the C function with this number, which applies an operation of the expression language.
    fn write_operation(&self, op: Op, number: usize, linkage: &str) {
        let tape = &self.tape;
        tape.line(&format!("{linkage} double operation{number}(double x, double y, double z, bool *declined) {{"));
        let (value, declines) = step_or_decline(op, ["x", "y", "z"].map(|name| tape.read::<f64>(name)));
        if let Some(declines) = declines {
            tape.line(&format!("*declined |= {};", tape.print(declines)));
        }
        tape.line(&format!("return {};\n}}", tape.print(value)));
    }

    /// Writes the C functions that fill all lanes with the random variable at a position of the generator.
    fn write_draw_functions(&self, linkage: &str) {
        let tape = &self.tape;
        for distribution in [Distribution::Uniform, Distribution::Normal] {
            let name = draw_function(distribution);
            tape.line(&format!("{linkage} void {name}(const Parameters *p, ulong position, double *lanes) {{"));
            let values: [Traced<'_, f64>; 2] = distribution.values(self.generator.block(tape.read("position")));
            for (lane, value) in values.into_iter().enumerate() {
                tape.write(&format!("lanes[{lane}]"), value);
                if self.antithetic {
                    tape.write(&format!("lanes[{}]", lane + 2), distribution.mirror(value));
                }
            }
            tape.line("}");
        }
    }

    fn each_lane(&self, write_body: impl FnOnce()) {
        self.tape.line("EACH_LANE {");
        write_body();
        self.tape.line("}");
    }

    fn begin_evaluate(&self) {
        self.tape.line("INLINE void evaluate(const Parameters *p, ulong pair, double *values, bool *declined) {");
    }

    fn end_evaluate(&self) {
        let tape = &self.tape;
        if self.antithetic {
            for sample in 0..2 {
                let [plain, mirrored] = [sample, sample + 2].map(|lane| tape.read::<f64>(&format!("values[{lane}]")));
                tape.write(&format!("values[{sample}]"), antithetic_mean(plain, mirrored));
            }
        }
        tape.line("}");
    }
}
