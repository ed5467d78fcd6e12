//! A Pratt parser that compiles tokens to stack machine code.
//!
//! Source: V. R. Pratt, "Top down operator precedence", POPL 1973.

use super::lexer::{Lexer, Token};
use super::{DEPTH_MAX, ExprFault, FUNCTIONS, Names, OPS_MAX, Op, TEXT_BYTES_MAX, VARIABLES_MAX, Variable};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::FailureCode;
use forge_spec::faults::OWN_MODEL_FIX;
use forge_spec::faults::{excerpt, nearest};
use forge_spec::results::format::counted;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Type {
    Number,
    Boolean,
}

impl Type {
    fn name(self) -> &'static str {
        match self {
            Type::Number => "a number",
            Type::Boolean => "a boolean",
        }
    }
}

/// An infix operator with its left and right binding powers.
#[derive(Clone, Copy, Debug)]
struct Infix {
    symbol: &'static str,
    left: u8,
    right: u8,
    op: Op,
    operand: Type,
    result: Type,
}

/// Binding power of unary minus, between `*` and `^`.
const MINUS_POWER: u8 = 13;

const fn infix(symbol: &'static str, left: u8, right: u8, op: Op, operand: Type, result: Type) -> Infix {
    Infix { symbol, left, right, op, operand, result }
}

const INFIX: [Infix; 13] = [
    infix("||", 1, 2, Op::Or, Type::Boolean, Type::Boolean),
    infix("&&", 3, 4, Op::And, Type::Boolean, Type::Boolean),
    infix("==", 5, 6, Op::Equal, Type::Number, Type::Boolean),
    infix("!=", 5, 6, Op::NotEqual, Type::Number, Type::Boolean),
    infix("<", 7, 8, Op::Less, Type::Number, Type::Boolean),
    infix("<=", 7, 8, Op::LessOrEqual, Type::Number, Type::Boolean),
    infix(">", 7, 8, Op::Greater, Type::Number, Type::Boolean),
    infix(">=", 7, 8, Op::GreaterOrEqual, Type::Number, Type::Boolean),
    infix("+", 9, 10, Op::Add, Type::Number, Type::Number),
    infix("-", 9, 10, Op::Subtract, Type::Number, Type::Number),
    infix("*", 11, 12, Op::Multiply, Type::Number, Type::Number),
    infix("/", 11, 12, Op::Divide, Type::Number, Type::Number),
    infix("^", 16, 15, Op::Pow, Type::Number, Type::Number),
];

/// Returns the index of a variable such as `u7`, or `None` for any other name, including `u07`.
pub(super) fn numbered(name: &str, letter: &str) -> Option<u64> {
    let digits = name.strip_prefix(letter)?;
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let has_leading_zero = digits != "0" && digits.starts_with('0');
    if !is_number || has_leading_zero {
        return None;
    }
    // Saturate, so that an overflowing index is reported as out of range.
    Some(digits.parse().unwrap_or(u64::MAX))
}

/// Compiles an expression. Returns its stack machine operations, and the variables that it uses.
pub(super) fn parse(text: &str, names: Names<'_>) -> Result<(Vec<Op>, Vec<Variable>), ExprFault> {
    let mut lexer = Lexer::new(text);
    if text.len() > TEXT_BYTES_MAX {
        let detail = format!("expression is {} bytes; the limit is {TEXT_BYTES_MAX}", text.len());
        return Err(lexer.fault_of(FailureCode::ExpressionTooLarge, 0, detail, OWN_MODEL_FIX));
    }
    let (next, at) = lexer.next()?;
    let mut parser = Parser { lexer, next, at, names, ops: Vec::new(), variables: Vec::new(), depth: 0 };
    let found = parser.expression(0)?;
    if parser.next != Token::End {
        let detail = format!("expected an operator, found {}", parser.describe_next());
        return Err(parser.fault(&detail, if parser.next == Token::Symbol(")") { "add the matching `(`" } else { "" }));
    }
    if found == Type::Boolean {
        let detail = "the expression must evaluate to a number, not a boolean".into();
        return Err(parser.lexer.fault(0, detail, "use if(…, 1, 0)"));
    }
    Ok((parser.ops, parser.variables))
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    next: Token<'a>,
    /// Byte offset of `next`.
    at: usize,
    names: Names<'a>,
    ops: Vec<Op>,
    variables: Vec<Variable>,
    depth: u32,
}

impl<'a> Parser<'a> {
    /// Parses an operand and all following operators with a binding power of at least `min_power`.
    fn expression(&mut self, min_power: u8) -> Result<Type, ExprFault> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.too_large(format!("nesting exceeds {DEPTH_MAX} levels")));
        }
        let mut left = self.operand()?;
        while let Token::Symbol(symbol) = self.next {
            let Some(infix) = INFIX.iter().find(|i| i.symbol == symbol && i.left >= min_power) else { break };
            let operator_at = self.at;
            self.expect_type(infix.operand, left, &format!("on the left of `{symbol}`"), operator_at)?;
            self.advance()?;
            let right_ops_start = self.ops.len();
            let right_at = self.at;
            let right = self.expression(infix.right)?;
            self.expect_type(infix.operand, right, &format!("on the right of `{symbol}`"), right_at)?;
            // A constant integer exponent becomes part of a cheaper operation, which replaces the exponent's code.
            if infix.op == Op::Pow
                && let Some(power) = self.literal_power(right_ops_start)
            {
                self.ops.truncate(right_ops_start);
                self.emit(Op::Power(power))?;
            } else {
                self.emit(infix.op)?;
            }
            left = infix.result;
        }
        self.depth -= 1;
        Ok(left)
    }

    /// Returns the value of the code from `start` on, if it is an integer constant that fits in an `i32`.
    fn literal_power(&self, start: usize) -> Option<i32> {
        let exponent = match self.ops[start..] {
            [Op::Constant(number)] => number,
            [Op::Constant(number), Op::Negate] => -number,
            _ => return None,
        };
        // The absolute value of `i32::MIN` is out of range.
        let fits_i32 = exponent.abs() <= f64::from(i32::MAX);
        if fits_i32 && f64::from(exponent as i32) == exponent { Some(exponent as i32) } else { None }
    }

    /// Parses a number, a name, a call, a negation or an expression in parentheses, and returns its type.
    fn operand(&mut self) -> Result<Type, ExprFault> {
        match self.next {
            Token::Number(number) => {
                self.emit(Op::Constant(number))?;
                self.advance()?;
                Ok(Type::Number)
            }
            Token::Name(name) => {
                let at = self.at;
                self.advance()?;
                if self.next == Token::Symbol("(") { self.call(name, at) } else { self.value(name, at) }
            }
            Token::Symbol("(") => {
                self.advance()?;
                let inner = self.expression(0)?;
                self.close()?;
                Ok(inner)
            }
            Token::Symbol("-") => {
                self.advance()?;
                let at = self.at;
                let inner = self.expression(MINUS_POWER)?;
                self.expect_type(Type::Number, inner, "after `-`", at)?;
                self.emit(Op::Negate)?;
                Ok(Type::Number)
            }
            Token::Symbol("+") => Err(self.fault("expected an operand, found `+`", "remove the unary `+`")),
            _ => Err(self.fault(&format!("expected an operand, found {}", self.describe_next()), "")),
        }
    }

    /// Parses a function call; `next` is its `(`.
    fn call(&mut self, name: &'a str, at: usize) -> Result<Type, ExprFault> {
        let Some((_, op)) = FUNCTIONS.iter().find(|(function, _)| *function == name) else {
            let functions = FUNCTIONS.map(|(function, _)| function);
            let fix = match (name, nearest(name, &functions)) {
                ("log", _) => "did you mean `ln`?".into(),
                (_, Some(near)) => format!("did you mean `{near}`?"),
                (_, None) => format!("use one of {}; {OWN_MODEL_FIX}", functions.join(", ")),
            };
            let detail = format!("unknown function `{}`", excerpt(name));
            return Err(self.lexer.fault_of(FailureCode::UnknownName, at, detail, &fix));
        };
        let arity = op.arity();
        self.advance()?;
        for i in 0..arity {
            let argument_at = self.at;
            if self.next == Token::Symbol(")") {
                return Err(self.fault(&format!("`{name}` takes {}, got {i}", counted(arity as u64, "argument")), ""));
            }
            let found = self.expression(0)?;
            let wanted = if name == "if" && i == 0 { Type::Boolean } else { Type::Number };
            self.expect_type(wanted, found, &format!("as argument {} of `{name}`", i + 1), argument_at)?;
            // An early `)` passes here, so that the next iteration reports the missing argument.
            if i + 1 < arity && self.next == Token::Symbol(",") {
                self.advance()?;
            } else if i + 1 < arity && self.next != Token::Symbol(")") {
                return Err(self.fault(&format!("expected `,`, found {}", self.describe_next()), ""));
            }
        }
        if self.next == Token::Symbol(",") {
            return Err(self.fault(&format!("`{name}` takes only {}", counted(arity as u64, "argument")), ""));
        }
        self.close()?;
        self.emit(*op)?;
        Ok(Type::Number)
    }

    /// Parses a variable or a constant.
    fn value(&mut self, name: &'a str, at: usize) -> Result<Type, ExprFault> {
        let (variable, limit) = match self.names {
            Names::Draws(constants) => {
                if let Some((_, number)) = constants.iter().find(|(constant, _)| constant == name) {
                    self.emit(Op::Constant(*number))?;
                    return Ok(Type::Number);
                }
                let uniform = numbered(name, "u").map(|i| (i, Variable::Uniform as fn(u32) -> Variable));
                (uniform.or_else(|| numbered(name, "z").map(|i| (i, Variable::Normal as _))), VARIABLES_MAX)
            }
            Names::Box(dimensions) => (numbered(name, "x").map(|i| (i, Variable::Coordinate as _)), dimensions),
        };
        let Some((number, make_variable)) = variable else { return Err(self.unknown(name, at)) };
        if number >= u64::from(limit) {
            let letter = &name[..1];
            let detail = format!("variable `{}` is out of range", excerpt(name));
            let fix = format!("the last variable is {letter}{}", limit - 1);
            return Err(self.lexer.fault_of(FailureCode::UnknownName, at, detail, &fix));
        }
        let variable = make_variable(number as u32);
        let place = self.variables.iter().position(|known| *known == variable).unwrap_or(self.variables.len());
        if place == self.variables.len() {
            self.variables.push(variable);
        }
        self.emit(Op::Variable(place as u16))?;
        Ok(Type::Number)
    }

    /// Returns the error for a name at byte offset `at` that is neither a variable nor a constant.
    fn unknown(&self, name: &str, at: usize) -> ExprFault {
        if FUNCTIONS.iter().any(|(function, _)| *function == name) {
            return self.lexer.fault(at, format!("`{name}` is a function"), &format!("call it as {name}(…)"));
        }
        let (variables, mut candidates): (&str, Vec<&str>) = match self.names {
            Names::Draws(constants) => {
                let names = constants.iter().map(|(constant, _)| constant.as_str());
                ("u0, u1, … (uniform), z0, z1, … (normal) and the names in `constants`", names.collect())
            }
            Names::Box(_) => ("x0, x1, … (one per dimension)", Vec::new()),
        };
        candidates.extend(FUNCTIONS.map(|(function, _)| function));
        let fix = match nearest(name, &candidates) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("available variables: {variables}"),
        };
        self.lexer.fault_of(FailureCode::UnknownName, at, format!("unknown name `{}`", excerpt(name)), &fix)
    }

    fn emit(&mut self, op: Op) -> Result<(), ExprFault> {
        if self.ops.len() >= OPS_MAX {
            return Err(self.too_large(format!("expression has more than {OPS_MAX} operations, numbers and variables")));
        }
        self.ops.push(op);
        Ok(())
    }

    fn advance(&mut self) -> Result<(), ExprFault> {
        (self.next, self.at) = self.lexer.next()?;
        Ok(())
    }

    /// Consumes a closing parenthesis.
    fn close(&mut self) -> Result<(), ExprFault> {
        if self.next != Token::Symbol(")") {
            return Err(self.fault(&format!("expected `)`, found {}", self.describe_next()), ""));
        }
        self.advance()
    }

    /// Checks the type of the operand at byte offset `at`. `place` describes its position for the message.
    fn expect_type(&self, wanted: Type, found: Type, place: &str, at: usize) -> Result<(), ExprFault> {
        if wanted == found {
            return Ok(());
        }
        let fix = match wanted {
            Type::Number => "comparisons do not chain: use a < b && b < c, or if(c, 1, 0) to get a number",
            Type::Boolean => "use a comparison such as x > 0",
        };
        Err(self.lexer.fault(at, format!("expected {} {place}, found {}", wanted.name(), found.name()), fix))
    }

    fn describe_next(&self) -> String {
        match self.next {
            Token::End => "end of input".into(),
            Token::Symbol(symbol) => format!("`{symbol}`"),
            Token::Name(name) => format!("`{}`", excerpt(name)),
            Token::Number(number) => format!("{number:?}"),
        }
    }

    fn fault(&self, detail: &str, fix: &str) -> ExprFault {
        self.lexer.fault(self.at, detail.into(), fix)
    }

    fn too_large(&self, detail: String) -> ExprFault {
        self.lexer.fault_of(FailureCode::ExpressionTooLarge, self.at, detail, OWN_MODEL_FIX)
    }
}
