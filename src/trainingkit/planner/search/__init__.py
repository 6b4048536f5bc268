"""Find the K best layouts under the cost model, using lower bounds to skip most candidates."""

from trainingkit.planner.search.plan import Plan
from trainingkit.planner.search.ranking import SearchResult, search
from trainingkit.planner.search.space import Space, layouts

__all__ = ["Plan", "SearchResult", "Space", "layouts", "search"]
