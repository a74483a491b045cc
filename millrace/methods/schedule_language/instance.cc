#include "millrace/methods/schedule_language/instance.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "millrace/core/limits.h"
#include "millrace/planning/schedule/internal/builtins.h"

namespace millrace::language {
namespace {

std::vector<std::size_t> route_sizes(const std::vector<std::vector<int>>& routes) {
  std::vector<std::size_t> result;
  for (const std::vector<int>& route : routes) {
    result.push_back(route.size());
  }
  return result;
}

}  // namespace

int default_chunks(const Program& program) {
  return program.placement.kind == Placement::Kind::kV ? 2 : std::max(program.chunks, 1);
}

Instance::Instance(const Program& program, const ScheduleConfig& config)
    : program_(program), config_(config), values_(program) {
  config_.chunks = config.chunks == 0 ? default_chunks(program) : config.chunks;
  values_.set(kP, config.num_ranks);
  values_.set(kM, config.num_microbatches);
  values_.set(kV, config_.chunks);
  choose(program.statements);
}

const Requirement* Instance::broken_requirement() const {
  for (const Requirement& requirement : program_.requirements) {
    if (values_.of(requirement.condition) == 0) {
      return &requirement;
    }
  }
  return nullptr;
}

std::vector<std::vector<int>> Instance::routes() {
  std::vector<std::vector<int>> routes;
  const Placement& placement = program_.placement;
  const int ranks = config_.num_ranks;
  if (placement.kind == Placement::Kind::kExplicit) {
    for (const std::vector<Step>& steps : placement.routes) {
      lay(steps, routes.emplace_back());
    }
  } else {
    const int64_t chunks = placement.kind == Placement::Kind::kV ? 2 : config_.chunks;
    count_stages(ranks * chunks, placement.spot);
    const internal::Placement positions = placement.kind == Placement::Kind::kV
                                              ? internal::v_placement(ranks)
                                              : internal::looped_placement(ranks, config_.chunks);
    for (const std::vector<int>& held : positions) {
      routes.resize(1);
      routes[0].push_back(held.front());
    }
    if (placement.both_ways) {
      routes.push_back(routes[0]);
      for (int& rank : routes[1]) {
        rank = ranks - 1 - rank;
      }
    }
  }
  for (const std::vector<int>& route : routes) {
    if (route.size() != routes[0].size() || route.empty()) {
      throw refuse(
          placement.spot,
          fmt::format("expected the same number of stages in every block, at least one, found {}",
                      fmt::join(route_sizes(routes), " and ")));
    }
  }
  return routes;
}

Error Instance::refuse(Spot spot, const std::string& message) const {
  return error_at(ErrorCode::kInvalidArgument, program_.file, spot, message);
}

std::string Instance::shape() const {
  return fmt::format("P = {}, M = {}, V = {}", config_.num_ranks, config_.num_microbatches,
                     config_.chunks);
}

void Instance::choose(const std::vector<Statement>& statements) {
  using Kind = Statement::Kind;
  for (const Statement& statement : statements) {
    if (statement.kind == Kind::kLet) {
      chosen_.lets.push_back(&statement);
      if (!statement.of_rank) {
        values_.set(statement.slot, values_.of(statement.value));
      }
    } else if (statement.kind == Kind::kWhen) {
      choose(values_.of(statement.value) != 0 ? statement.then : statement.otherwise);
    } else {
      const Statement** places[] = {&chosen_.forwards,   &chosen_.backwards, &chosen_.order,
                                    &chosen_.list,       &chosen_.actions,   &chosen_.warm_up,
                                    &chosen_.interleave, &chosen_.in_flight, &chosen_.split};
      const Statement*& place =
          *places[static_cast<int>(statement.kind) - static_cast<int>(Kind::kForwards)];
      if (place != nullptr) {
        throw refuse(statement.spot, fmt::format("the same statement already appears in line {}",
                                                 place->spot.line));
      }
      place = &statement;
    }
  }
}

void Instance::set_rank(int rank) {
  values_.set(kRank, rank);
  for (const Statement* let : chosen_.lets) {
    if (let->of_rank) {
      values_.set(let->slot, values_.of(let->value));
    }
  }
}

void Instance::turn(Spot spot) {
  if (++turns_ > kMostTurns) {
    throw refuse(
        spot, fmt::format("more than the limit of {} loop iterations for {}", kMostTurns, shape()));
  }
}

void Instance::count_stages(int64_t count, Spot spot) {
  num_stages_ += count;
  if (num_stages_ > kRankLimit) {
    throw refuse(spot, fmt::format("the placement has more than the limit of {} stages ({})",
                                   kRankLimit, shape()));
  }
}

void Instance::lay(const std::vector<Step>& steps, std::vector<int>& route) {
  walk(steps, [&](const Step& step) {
    const int64_t rank = values_.of(step.values[0]);
    if (rank < 0 || rank >= config_.num_ranks) {
      throw refuse(step.spot, fmt::format("stage {}: expected a rank in 0..{}, found {} ({})",
                                          route.size(), config_.num_ranks - 1, rank, shape()));
    }
    count_stages(1, step.spot);
    route.push_back(static_cast<int>(rank));
  });
}

}  // namespace millrace::language
